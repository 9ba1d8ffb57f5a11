"""The columns of the matrix: what a program does with an object inside its own process."""

import asyncio
import sys
from contextlib import aclosing, suppress
from functools import partial

import anyio
import pytest

from dep2p import NotInFlightError
from tests.kinds.sharing.cell import in_second_loop, value_of
from tests.kinds.sharing.rows import Source, finish, put_all, take

_JOBS = Source(finish=finish)


async def _cut_short(cell, steps, work):
    """Cancel after so many steps of the event loop; a thread gets a short timeout. Return whether the work is done."""

    async def cancel():
        for _ in range(steps):
            await anyio.lowlevel.checkpoint()
        scope.cancel()

    with anyio.CancelScope() as scope:
        if cell.opening == "blocking":
            scope.deadline = anyio.current_time() + steps * 0.0004
        else:
            cell.start(cancel)
        await work()
        return True
    return False


def _is_refused_in_second_loop(work):
    with pytest.raises(RuntimeError, match="another event loop"):
        in_second_loop(work)


# Reading


async def pool_of_three(cell, row):
    async with row.block() as items:
        workers = []
        for _ in range(3):
            workers.append(cell.start(take, cell, row, items, 0.3))
            await anyio.sleep(0.2)
        await put_all(row, range(5))
        await cell.has_got(range(5))
        await cell.has_confirmed(5 if row.confirms else 0)
        await cell.ended(*[each for each in workers if each.is_over])


async def three_take_one_each(cell, row):
    async with row.block() as items:
        workers = [cell.start(take, cell, row, items, 0, 1) for _ in range(3)]
        await anyio.sleep(0.5)
        await put_all(row, range(3))
        await cell.ended(*workers)
        assert len(cell.got) == len(set(cell.got)) == sum(each.error is None for each in workers)


async def pool_meets_a_backlog(cell, row):
    async with row.block() as items:
        await put_all(row, range(5))
        await anyio.sleep(0.5)
        for _ in range(3):
            cell.start(take, cell, row, items, 0.5)
        await cell.has_got(range(5))
        await cell.has_confirmed(5)


async def cancelled_and_read_again(cell, row):
    async with row.block() as items:
        for number in range(4):
            for steps in range(8):
                await _cut_short(cell, steps, partial(take, cell, row, items, 0, 1))
                await anyio.sleep(0.01)
            await put_all(row, [number])
        cell.start(take, cell, row, items)
        await cell.has_got(range(4))


async def closed_while_one_waits(cell, row):
    async with row.block() as items:
        reader = cell.start(take, cell, row, items)
        await anyio.sleep(0.5)
    await cell.ended(reader)


async def closed_while_three_wait(cell, row):
    async with row.block() as items:
        readers = [cell.start(take, cell, row, items) for _ in range(3)]
        await anyio.sleep(0.5)
    await cell.ended(*readers)


async def read_after_its_block(cell, row):
    async with row.block() as items:
        pass
    await cell.ended(cell.start(take, cell, row, items))


async def read_in_a_second_loop(cell, row):
    async with row.block() as items:
        _is_refused_in_second_loop(partial(take, cell, row, items, 0, 1))
        await put_all(row, [0])
        cell.start(take, cell, row, items)
        await cell.has_got([0])


async def held_and_confirmed_twice(cell, row):
    async def work(items):
        async for item in items:
            holds[int(item.body)] = await items.hold()

    holds = {}
    async with row.block() as items:
        cell.start(work, items)
        await put_all(row, range(2))
        assert await cell.comes_true(lambda: len(holds) == 2)
        for _ in range(2):
            await value_of(getattr(holds[0], "target", holds[0])())
        await anyio.sleep(2)
        assert cell.confirmed == {0}


async def three_hold(cell, row):
    async def work(items):
        async for item in items:
            await anyio.sleep(0.1)
            confirm = await items.hold()
            await cell.work_on(int(item.body), 0.3)
            await value_of(getattr(confirm, "target", confirm)())

    async with row.block() as items:
        for _ in range(3):
            cell.start(work, items)
        await anyio.sleep(0.5)
        await put_all(row, range(5))
        await cell.has_got(range(5))
        await cell.has_confirmed(5)


# Blocks


async def left_in_another_task(cell, row):
    block = row.block()
    for step in (block.__aenter__, partial(block.__aexit__, None, None, None)):
        started = cell.start(lambda step=step: asyncio.create_task(step()) if cell.opening != "blocking" else step())
        assert await cell.ended(started) is None


async def dropped_generator(cell, row):
    """trio forbids dropping a generator that holds a block, so it is closed there."""

    async def each():
        try:
            async with row.block() as items:
                if isinstance(row, Source):
                    await put_all(row, [0])
                    await take(cell, row, items, 0, 1)
                yield
        finally:
            endings.append(sys.exception())

    async def program():
        async for _ in each():
            break
        await cell.comes_true(lambda: endings)
        await anyio.sleep(0.2)

    endings = []
    if cell.opening in ("asyncio", "guest"):
        await asyncio.wait([task := asyncio.create_task(program())])
        assert not task.cancelled(), "the program is cancelled"
        await task
    else:
        async with aclosing(each()) as generator:
            await anext(generator)
    assert [type(each) for each in endings] == [GeneratorExit]


# Sending


async def _send_all(row, end, numbers, sent):
    for number in numbers:
        await row.send(end, number)
        sent.append(number)


async def three_send(cell, row):
    async with row.block() as end:
        senders = [cell.start(_send_all, row, end, range(first, 9, 3), []) for first in range(3)]
        assert await cell.ended(*senders) is None
        await cell.has_got(range(9))


async def cancelled_and_sent_again(cell, row):
    async with row.block() as end:
        sent = [steps for steps in range(8) if await _cut_short(cell, steps, partial(row.send, end, steps))]
        assert await cell.ended(cell.start(row.send, end, 8)) is None
        await cell.has_got([*sent, 8], range(8))


async def closed_while_three_send(cell, row):
    async with row.block() as end:
        senders = [cell.start(_send_all, row, end, range(first, 9, 3), []) for first in range(3)]
        await anyio.sleep(0.002)
    await cell.ended(*senders)


async def sent_after_its_block(cell, row):
    async with row.block() as end:
        pass
    await cell.ended(cell.start(_send_all, row, end, [0], sent := []))
    await cell.has_got(sent)


async def sent_in_a_second_loop(cell, row):
    async with row.block() as end:
        await row.send(end, 0)
        await cell.has_got([0])
        _is_refused_in_second_loop(partial(row.send, end, 1))
        await row.send(end, 2)
        await cell.has_got([0, 2])


async def filled_in_a_second_loop(cell, row):
    """A stream's `send` needs its loop only to wait for room."""
    async with row.block() as end:
        await row.send(end, 0)
        await cell.has_got([0])
        _is_refused_in_second_loop(partial(_send_all, row, end, range(1, 9), sent := []))
        await row.send(end, 9)
        await cell.has_got([0, *sent, 9])


# Receipts


async def three_wait(cell, row):
    receipt, gate = row
    waiters = [cell.start(receipt.wait) for _ in range(3)]
    await anyio.sleep(0.5)
    assert not any(each.is_over for each in waiters)
    gate.set()
    assert await cell.ended(*waiters) is None


async def cancelled_and_awaited_again(cell, row):
    for steps in range(8):
        await _cut_short(cell, steps, row[0].wait)
    await three_wait(cell, row)


async def awaited_in_a_second_loop(cell, row):
    _is_refused_in_second_loop(row[0].wait)
    await three_wait(cell, row)


# Results


def twice(first, second):
    async def column(cell, jobs):
        async with jobs.consume("workers") as messages:
            message = await anext(messages)
            await getattr(message, first)()
            await anyio.sleep(0.4)
            with suppress(NotInFlightError):
                await getattr(message, second)()
            again = cell.start(take, cell, _JOBS, messages)
            await cell.has_got([0] if first in ("requeue", "release") else [])
            assert again.error is None, "the second result has settled the next delivery"

    column.__name__ = f"{first}_then_{second}"
    return column


def late(result):
    """A late result may stand, since the work is done. The job must not come a third time."""

    async def column(cell, jobs):
        async with jobs.consume("workers", max_in_flight=3) as messages:
            old, new = await anext(messages), await anext(messages)
            await cell.ended(cell.start(getattr(old, result)))
            await cell.ended(cell.start(new.finish))
            cell.start(take, cell, Source(), messages)
            await anyio.sleep(5)
            assert cell.got == []

    column.__name__ = f"late_{result}"
    return column


async def finished_after_its_block(cell, jobs):
    async with jobs.consume("workers") as messages:
        message = await anext(messages)
    error = await cell.ended(cell.start(message.finish))
    async with jobs.consume("workers") as messages:
        cell.start(take, cell, _JOBS, messages)
        await cell.has_got([0] if error else [])


async def three_share_a_count(cell, jobs):
    async with jobs.consume("workers", count=2, max_in_flight=3) as messages:
        workers = [cell.start(take, cell, _JOBS, messages) for _ in range(3)]
        await anyio.sleep(0.5)
        await jobs.publish(1)
        assert await cell.ended(*workers) is None
        await cell.has_got(range(2))


async def polled_and_acked_twice(cell, jobs):
    polling = await jobs.simple_consumer("workers")
    (old,) = await polling.receive(1)
    await polling.change_invisible(old, 0)
    (new,) = await polling.receive(1)
    await cell.ended(cell.start(polling.ack, old))
    assert await cell.ended(cell.start(polling.ack, new)) is None
