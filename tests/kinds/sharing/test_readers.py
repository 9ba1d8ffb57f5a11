"""Programs that share an iterator or abandon a read, some of which work only by luck, and must keep working."""

import asyncio
from contextlib import suppress

import anyio
import pytest
import trio

from dep2p import StreamClosedError
from dep2p.client import messages as client_messages
from dep2p.client.queues import turns
from dep2p.sync.loop_thread import LoopThread
from dep2p.sync.waits import ThreadLatch
from tests.kinds.sharing import rows
from tests.kinds.sharing.cell import NAME, SECOND_READER, STILL_READS

pytestmark = pytest.mark.threads


async def abandon_reads_of_jobs(cell, read, wait_s):
    """Return the attempt at which each job of a burst reaches a program that has abandoned reads while it was idle."""
    jobs, attempts = await cell.me.target.queues.create(NAME, {"msg_timeout_s": 10}), []
    async with jobs.consume("workers", max_in_flight=3) as messages:
        for _ in range(2):
            await asyncio.wait([asyncio.ensure_future(read(messages))], timeout=0.2)
        task = asyncio.ensure_future(read(messages))
        await asyncio.sleep(0.1)
        for number in range(3):
            await jobs.publish(number)
        await asyncio.sleep(0.5)
        for _ in range(3):
            await (job := await asyncio.wait_for(task, wait_s)).finish()
            attempts.append(job.attempts)
            task = read(messages)
        asyncio.ensure_future(task).cancel()
    return attempts


async def read_in_a_helper(messages):
    return await anext(messages)


READS = {
    "anext": anext,
    "default": lambda messages: anext(messages, None),
    "decoded": lambda messages: anext(messages.decoded(int)),
    "helper": read_in_a_helper,
}
REPLACED = "a later read has replaced it"


@pytest.mark.parametrize("read", READS)
def test_an_abandoned_read_swallows_no_job(play, warned, read):
    """This fails on a Python whose tasks lack the private attribute that `turns` reads."""

    async def scenario(cell):
        assert await abandon_reads_of_jobs(cell, READS[read], wait_s=1) == [1, 1, 1]

    play("asyncio", scenario)
    assert len(warned(REPLACED)) == 1


def test_without_the_private_attribute_the_job_of_an_abandoned_read_comes_again(play, monkeypatch):
    class PlainTask:
        """A task without any of asyncio's insides."""

    monkeypatch.setattr(turns, "task_getter", lambda: PlainTask)

    async def scenario(cell):
        assert await abandon_reads_of_jobs(cell, anext, wait_s=30) == [1, 2, 2]

    play("asyncio", scenario)


GIVEN_UP = "Cancel a read that you give up"


@pytest.mark.parametrize("opening", ["asyncio", "blocking"])
@pytest.mark.parametrize("is_abandoned", [True, False])
def test_a_job_that_an_older_read_takes_and_nobody_finishes_is_reported(play, warned, opening, is_abandoned):
    """The loop's other jobs are finished, and one of them is still running when the older read takes its own."""

    async def scenario(cell):
        async def read_beside():
            job = await anext(messages)
            if not is_abandoned:
                await job.finish()

        jobs = await cell.me.queues.create(NAME, {"msg_timeout_s": 10})
        async with jobs.consume("workers", max_in_flight=2) as messages:
            cell.start(read_beside)
            await anyio.sleep(0.5)
            cell.start(publish_soon, jobs)
            job = await anext(messages)
            await anyio.sleep(1)
            await job.finish()
            if is_abandoned:
                await (job := await anext(messages)).finish()
                assert job.attempts == 2
            await anyio.sleep(15)

    async def publish_soon(jobs):
        await anyio.sleep(0.5)
        await jobs.publish_many([0, 1])

    play(opening, scenario)
    assert len(warned(GIVEN_UP)) == len(warned("unfinished")) == is_abandoned


def test_a_program_may_come_back_to_a_read_that_it_had_left(play):
    async def scenario(cell):
        jobs = await cell.me.target.queues.create(NAME)
        async with jobs.consume("workers", max_in_flight=2) as messages:
            reads = []
            for _ in range(2):
                reads.append(asyncio.ensure_future(anext(messages)))
                await asyncio.wait(reads[-1:], timeout=0.2)
            both = asyncio.gather(*reads)
            for number in range(2):
                await jobs.publish(number)
            assert {int(job.body) for job in await both} == {0, 1}

    play("asyncio", scenario)


def test_replaced_reads_do_not_pile_up_and_end_with_the_block(play, monkeypatch):
    monkeypatch.setattr(turns, "_WAITS_MAX", 3)

    async def scenario(cell):
        jobs, reads = await cell.me.target.queues.create(NAME), []
        async with jobs.consume("workers") as messages:
            for _ in range(6):
                reads.append(asyncio.ensure_future(anext(messages, None)))
                await asyncio.wait(reads[-1:], timeout=0.2)
            await jobs.publish(0)
            await (await reads.pop()).finish()
        await asyncio.sleep(1)
        forgotten = [each for each in reads if each.cancel()]
        assert forgotten == reads[1:4]

    play("asyncio", scenario)


def test_a_pool_of_more_tasks_than_the_bound_on_replaced_reads_keeps_them_all(play):
    size = turns._WAITS_MAX + 10

    async def scenario(cell):
        async def take_one():
            cell.got.append(int((await anext(messages)).body))

        jobs = await cell.me.target.queues.create(NAME)
        async with jobs.consume("workers", max_in_flight=size) as messages:
            for _ in range(size):
                cell.start(take_one)
            await asyncio.sleep(0.5)
            await jobs.publish_many(list(range(size)))
            await cell.has_got(range(size))

    play("asyncio", scenario)


def test_the_newest_waiting_task_gets_the_jobs(play):
    async def scenario(cell):
        async def forward(page):
            async for job in messages:
                page.append(int(job.body))
                await job.finish()

        jobs, old, new = await cell.me.target.queues.create(NAME), [], []
        async with jobs.consume("workers") as messages:
            for page in (old, new):
                cell.start(forward, page)
                await asyncio.sleep(0.5)
            for number in range(3):
                await jobs.publish(number)
                await asyncio.sleep(0.5)
        assert (old, new) == ([], [0, 1, 2])

    play("asyncio", scenario)


def test_a_pool_that_limits_its_reads_keeps_all_its_workers(play):
    async def scenario(cell):
        async def work():
            while True:
                with suppress(TimeoutError):
                    job = await asyncio.wait_for(anext(messages), 0.7)
                    cell.got.append(int(job.body))
                    await job.finish()

        jobs = await cell.me.target.queues.create(NAME)
        async with jobs.consume("workers", max_in_flight=3) as messages:
            workers = [cell.start(work) for _ in range(3)]
            for number in range(5):
                await asyncio.sleep(0.5)
                await jobs.publish(number)
            await cell.has_got(range(5))
            assert not any(each.is_over for each in workers)

    play("asyncio", scenario)


def test_a_pool_that_its_supervisor_cancels_gets_no_warning(play, warned):
    async def scenario(cell):
        async def work():
            async for _job in messages:
                await anyio.sleep_forever()

        jobs = await cell.me.target.queues.create(NAME)
        async with jobs.consume("workers", max_in_flight=3) as messages:
            workers = [asyncio.create_task(work()) for _ in range(3)]
            cell.start(jobs.publish, 0)
            await asyncio.wait(workers, timeout=1)
            for each in reversed(workers):
                each.cancel()
            await asyncio.sleep(0.1)
            assert all(each.cancelled() for each in workers)

    play("asyncio", scenario)
    assert not warned(REPLACED)


def test_a_second_reader_is_told_the_remedy_and_the_pool_still_gets_all(play, warned):
    async def scenario(cell):
        row = await rows.reliable(cell)
        async with row.block() as messages:
            for _ in range(3):
                cell.start(rows.take, cell, row, messages)
            for number in range(20):
                await row.put(number)
                await cell.has_confirmed(number + 1)
        assert cell.got == list(range(20))

    play("asyncio", scenario)
    (text,) = warned(SECOND_READER)
    assert NAME in text and "handler with concurrency" in text


def test_a_thread_that_overtakes_the_first_reader_gets_one_warning(play, warned, monkeypatch):
    start_call, overtaken, is_passed = LoopThread.start_call, [], ThreadLatch()

    def start_first_call_last(thread, *arguments):
        if not overtaken:
            overtaken.append(thread)
            is_passed.wait()
        return start_call(thread, *arguments)

    async def scenario(cell):
        row = await rows.listen(cell)
        async with row.block() as notifies:
            with monkeypatch.context() as patch:
                patch.setattr(LoopThread, "start_call", start_first_call_last)
                for _ in range(2):
                    cell.start(rows.take, cell, row, notifies, 0, 1)
                    await anyio.sleep(0.5)
                is_passed.set()
                await anyio.sleep(0.5)

    play("blocking", scenario)
    assert overtaken
    assert len(warned(SECOND_READER)) == 1


def test_the_newest_waiting_task_gets_the_messages(play):
    async def scenario(cell):
        async def forward(page):
            async for message in messages:
                page.append(int(message.body))

        old, new = [], []
        async with cell.me.subscribe(NAME) as messages:
            for page in (old, new):
                cell.start(forward, page)
                await asyncio.sleep(0.5)
            for number in range(10):
                await (await cell.me.publish_reliably(NAME, number)).wait()
        assert (old, new) == ([], list(range(10)))

    play("asyncio", scenario)


def test_abandoned_reads_of_a_subscription_swallow_no_message(play):
    async def scenario(cell):
        async def next_number():
            return int((await anext(messages)).body)

        async with cell.me.subscribe(NAME) as messages:
            abandoned = []
            for number in range(5):
                abandoned.append(asyncio.create_task(next_number()))
                await asyncio.wait(abandoned[-1:], timeout=0.1)
                task = asyncio.create_task(next_number())
                await asyncio.sleep(0.1)
                await cell.me.publish_reliably(NAME, number)
                assert await asyncio.wait_for(task, 3) == number
            for task in abandoned:
                task.cancel()

    play("asyncio", scenario)


def test_a_pool_can_hold_the_message_that_it_has_just_got(play):
    async def scenario(cell):
        async def work():
            while True:
                message = await asyncio.wait_for(anext(messages), 30)
                await messages.hold()()
                cell.got.append(int(message.body))

        async with cell.me.target.subscribe(NAME) as messages:
            workers = [cell.start(work) for _ in range(2)]
            await asyncio.sleep(0.5)
            for number in range(2):
                await cell.me.publish_reliably(NAME, number)
            await cell.has_got(range(2))
            assert not any(each.is_over for each in workers)

    play("asyncio", scenario)


def test_a_pool_can_confirm_a_notify_before_its_long_work(play):
    async def scenario(cell):
        async def work():
            async for _note in notes:
                await notes.handled()
                await anyio.sleep_forever()

        row = await rows.listen(cell)
        async with row.block() as notes:
            for _ in range(2):
                cell.start(work)
            await asyncio.sleep(0.5)
            await row.put(0)
            await cell.has_confirmed(1)

    play("asyncio", scenario)


def test_a_slow_confirmation_does_not_forget_the_message_of_another_reader(play, monkeypatch):
    """The sender waits for each confirmation, so one that is forgotten stops all later messages."""
    confirm, delays_s = client_messages.confirm, [1]

    async def with_one_slow_answer(*arguments):
        delay_s = delays_s.pop() if delays_s else 0
        refused = await confirm(*arguments)
        await anyio.sleep(delay_s)
        return refused

    monkeypatch.setattr(client_messages, "confirm", with_one_slow_answer)

    async def scenario(cell):
        row = await rows.listen(cell)
        async with row.block() as notes:
            await rows.put_all(row, range(2))
            await anext(notes)
            other_reader = cell.start(notes.handled)
            await anyio.sleep(0.1)
            assert int((await anext(notes)).body) == 1
            await cell.ended(other_reader)
            await notes.handled()
            await cell.has_confirmed(2)

    play("embedded", scenario)


def test_a_subscription_may_move_from_thread_to_thread(play, warned):
    async def scenario(cell):
        row = await rows.group(cell)
        async with row.block() as messages:
            for number in range(3):
                await row.put(number)
                await cell.ended(cell.start(rows.take, cell, row, messages, 0, 1))
        assert cell.got == [0, 1, 2]

    play("blocking", scenario)
    assert not warned(SECOND_READER)


def test_a_read_that_follows_a_cancelled_one_at_once_gets_no_warning(play, warned):
    async def scenario(cell):
        async with cell.me.target.subscribe(NAME) as messages:
            first = asyncio.ensure_future(anext(messages))
            await asyncio.sleep(0.5)
            cell.start(cell.other.publish, NAME, 1)
            first.cancel()
            assert int((await anext(messages)).body) == 1

    play("asyncio", scenario)
    assert not warned(SECOND_READER)


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
@pytest.mark.parametrize("end", ["aclose", "error"])
def test_the_reader_of_an_aborted_stream_neither_ends_nor_raises_and_is_reported(play, warned, opening, end):
    async def scenario(cell):
        row = await rows.opened_stream(cell)
        with suppress(KeyError):
            async with row.block() as stream:
                reader = cell.start(rows.take, cell, row, stream)
                await row.put(0)
                await cell.has_got([0])
                if end == "error":
                    raise KeyError
                await stream.aclose()
        await anyio.sleep(5)
        assert not reader.is_over

    play(opening, scenario)
    assert len(warned(STILL_READS)) == 1


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
def test_a_first_read_that_has_not_reached_the_daemon_raises_when_its_stream_is_closed(play, opening):
    async def scenario(cell):
        row = await rows.opened_stream(cell)
        async with row.block() as stream:
            cell.start(stream.aclose)
            with pytest.raises(StreamClosedError):
                await stream.receive()

    play(opening, scenario)


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
def test_a_program_may_close_a_stream_and_then_cancel_its_reader(play, warned, opening):
    async def scenario(cell):
        row = await rows.opened_stream(cell)
        async with row.block() as stream, anyio.create_task_group() as readers:
            readers.start_soon(rows.take, cell, row, stream)
            await anyio.sleep(0.3)
            await stream.aclose()
            readers.cancel_scope.cancel()

    play(opening, scenario)
    assert not warned(STILL_READS)


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
def test_a_program_may_cancel_a_reader_after_a_timeout_has_ended_the_block_of_its_stream(play, warned, opening):
    async def scenario(cell):
        row = await rows.opened_stream(cell)
        async with anyio.create_task_group() as readers:
            with anyio.move_on_after(3):
                async with row.block() as stream:
                    readers.start_soon(rows.take, cell, row, stream)
                    await anyio.sleep_forever()
            readers.cancel_scope.cancel()

    play(opening, scenario)
    assert not warned(STILL_READS)


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
@pytest.mark.parametrize("is_at_once", [True, False])
def test_a_program_may_cancel_the_readers_of_accepted_streams_after_their_block(play, warned, opening, is_at_once):
    async def scenario(cell):
        async def stay_open():
            async with cell.other.stream(cell.my_id, NAME):
                await anyio.sleep_forever()

        async def read(stream):
            ended.append(await stream.receive())

        ended = []
        async with anyio.create_task_group() as readers:
            async with cell.me.accept(NAME) as streams:
                for _ in range(2):
                    cell.start(stay_open)
                    readers.start_soon(read, await anext(streams))
                await anyio.sleep(0.3)
            if not is_at_once:
                await anyio.sleep(5)
            readers.cancel_scope.cancel()
        assert not ended

    play(opening, scenario)
    assert len(warned(STILL_READS)) == (0 if is_at_once else 1)


@pytest.mark.parametrize("opening", ["asyncio", "embedded"])
def test_a_reader_that_outlives_the_block_of_its_stream_raises_nothing(play, opening):
    async def scenario(cell):
        row = await rows.opened_stream(cell)
        async with row.block() as stream:
            reader = cell.start(stream.receive)
            await anyio.sleep(0.3)
        assert await cell.ended(reader) is None

    play(opening, scenario)


@pytest.mark.parametrize("read", [1, 5])
def test_a_nodes_listen_confirms_only_what_it_has_read_and_leaves_the_rest_to_the_next_loop(play, read):
    async def scenario(cell):
        row = await rows.listen(cell)
        async with row.block() as notes:
            await rows.put_all(row, range(5))
            await trio.sleep(1)
            assert not cell.confirmed
            await rows.take(cell, row, notes, count=read)
        await trio.sleep(1)
        assert cell.confirmed == set(range(read))
        async with row.block() as notes:
            assert [int((await anext(notes)).body) for _ in range(read, 5)] == list(range(read, 5))
        await trio.sleep(1)
        assert cell.confirmed == set(range(5))

    play("node", scenario)


def test_a_nodes_listen_confirms_no_message_that_waits_for_room_when_it_ends(play, monkeypatch):
    monkeypatch.setattr("dep2p.node.wiring.incoming._BUFFER_ITEMS", 2)

    async def scenario(cell):
        row = await rows.listen(cell)
        async with row.block():
            await rows.put_all(row, range(5))
            await trio.sleep(1)
        await trio.sleep(1)
        assert not cell.confirmed

    play("node", scenario)


@pytest.mark.parametrize("is_reliable", [False, True])
def test_only_a_stopped_reader_of_reliable_messages_is_told_of_its_seat(play, warned, is_reliable):
    async def scenario(cell):
        row = await (rows.reliable if is_reliable else rows.plain)(cell)
        async with row.block() as messages:
            cell.start(rows.take, cell, row, messages)
            await row.put(0)
            await cell.has_got([0])

    play("daemon", scenario)
    assert len(warned("keep_seat")) == is_reliable
