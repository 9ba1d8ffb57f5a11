"""Streams that the program opens, and streams that it accepts. Most scenarios run in both directions."""

import math

import trio

from dep2p import HandlerError
from tests.kinds.openings.program import Program
from tests.kinds.openings.scenarios.table import all_of, gives, ready, result_of

ITEM_TIMEOUT_S = 60
UNREAD_MAX_S = 600


async def both_ways(world, handler, opener, **options):
    """Return the outcome with the program as the opener, which must be that with the program as the acceptor."""
    peer, outcomes = Program(world.peer, False), []
    for opening, accepting, to in ((world.program, peer, world.peer.peer_id), (peer, world.program, world.me)):
        await (await accepting.on_stream("work", **options))(handler)
        await ready(world)
        outcomes.append(
            await result_of(opener(lambda to=to, opening=opening, **given: opening.stream(to, "work", **given)))
        )
    return outcomes[0] if outcomes[0] == outcomes[1] else outcomes


async def echo(stream):
    async for item in stream:
        await stream.send(item)


def late_answer(wait_s):
    async def answer(stream):
        await stream.send(b"early")
        await trio.sleep(wait_s)
        await stream.send(b"late")

    return answer


def reading(**options):
    async def read(open_stream):
        async with open_stream(**options) as stream:
            return await all_of(stream)

    return read


@gives([b"early", b"late"])
async def handler_pauses_without_an_idle_timeout(world, wait_s):
    return await both_ways(world, late_answer(wait_s), reading(idle_timeout_s=math.inf))


@gives(lambda wait_s: [b"early", b"late"] if wait_s < ITEM_TIMEOUT_S else "RequestTimeoutError")
async def handler_pauses_with_the_default_timeout(world, wait_s):
    async def answer(stream):
        await result_of(late_answer(wait_s)(stream))

    return await both_ways(world, answer, reading())


@gives([b"first", b"second"])
async def opener_pauses_between_items(world, wait_s):
    async def send(open_stream):
        async with open_stream(idle_timeout_s=math.inf) as stream:
            await stream.send(b"first")
            await trio.sleep(wait_s)
            await stream.send(b"second")
            await stream.send_eof()
            return await all_of(stream)

    return await both_ways(world, echo, send)


@gives([b"job"])
async def opener_reads_late_after_its_end(world, wait_s):
    async def send(open_stream):
        async with open_stream(idle_timeout_s=math.inf) as stream:
            await stream.send(b"job")
            await stream.send_eof()
            await trio.sleep(wait_s)
            return await all_of(stream)

    return await both_ways(world, echo, send)


@gives([b"job"])
async def opener_reads_late_with_the_default_timeout(world, wait_s):
    async def send(open_stream):
        async with open_stream() as stream:
            await stream.send(b"job")
            await stream.send_eof()
            await trio.sleep(wait_s)
            return await all_of(stream)

    return await both_ways(world, echo, send)


@gives([b"job"])
async def handler_reads_late_after_its_end(world, wait_s):
    seen = []

    async def read_late(stream):
        await stream.send_eof()
        await trio.sleep(wait_s)
        seen.extend(await all_of(stream))

    async def send(open_stream):
        seen.clear()
        async with open_stream(idle_timeout_s=math.inf) as stream:
            await stream.send(b"job")
            await stream.send_eof()
            await trio.sleep(wait_s + 1)
        return seen.copy()

    return await both_ways(world, read_late, send)


@gives(200, of_clients=lambda wait_s: 200 if wait_s < UNREAD_MAX_S else ["StreamClosedError", 200])
async def sender_waits_for_a_slow_reader(world, wait_s):
    async def send(stream):
        for _ in range(200):
            await stream.send(bytes(100_000))

    async def read(open_stream):
        async with open_stream(idle_timeout_s=math.inf) as stream:
            await stream.receive()
            await trio.sleep(wait_s)
            return 1 + len(await all_of(stream))

    return await both_ways(world, send, read)


@gives([b"early", b"late"])
async def opener_waits_for_a_free_handler(world, wait_s):
    async def second_in_line(open_stream):
        read = reading(open_timeout_s=math.inf, idle_timeout_s=math.inf)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, open_stream)
            await trio.sleep(1)
            return await read(open_stream)

    return await both_ways(world, late_answer(wait_s / 2), second_in_line, concurrency=1)


@gives("HandlerError")
async def handler_raises_late(world, wait_s):
    async def fail(_stream):
        await trio.sleep(wait_s)
        raise HandlerError("no such scene")

    return await both_ways(world, fail, reading(idle_timeout_s=math.inf))
