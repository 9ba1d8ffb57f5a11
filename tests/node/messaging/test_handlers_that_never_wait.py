"""A handler without an await runs in the reader's step, and its callers notice nothing of that."""

import contextvars
import functools
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import trio
import trio.testing

from dep2p.base.concurrency.coroutines import never_waits
from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError, HandlerError, MessageTooLargeError, NoHandlerError
from dep2p.node.messaging.service import Request
from tests.node.messaging.nodes import Side, sides

Clock = trio.testing.MockClock


async def echo(request: Request) -> bytes:
    return request.body


async def awaits(request: Request) -> bytes:
    return await echo(request)


async def enters(request: Request) -> bytes:
    async with trio.Lock():
        return request.body


async def parts() -> AsyncIterator[bytes]:
    yield b""


async def iterates(_request: Request) -> bytes:
    return b"".join([part async for part in parts()])


@functools.wraps(echo)
async def wraps(request: Request) -> bytes:
    await trio.sleep(1)
    return request.body


def returns(request: Request) -> Awaitable[bytes]:
    return awaits(request)


class App:
    async def echo(self, request: Request) -> bytes:
        return request.body

    async def __call__(self, request: Request) -> bytes:
        return await awaits(request)


@pytest.mark.parametrize("handler", [echo, App().echo, functools.partial(App().echo)])
def test_these_never_wait(handler: Callable[..., object]) -> None:
    assert never_waits(handler)


@pytest.mark.parametrize("handler", [awaits, enters, iterates, wraps, returns, parts, App(), functools.partial(awaits)])
def test_these_may_wait(handler: Callable[..., object]) -> None:
    assert not never_waits(handler)


async def ask_at_once(a: Side, b: Side, bodies: list[bytes]) -> list[bytes | type[Dep2pError]]:
    """The answer or error of each; all but the first travel in one read."""
    results: list[bytes | type[Dep2pError]] = [b""] * len(bodies)
    b.messaging.on_request("open", echo)
    await a.messaging.request(b.peer, "open", b"")

    async def ask(at: int) -> None:
        try:
            results[at] = await a.messaging.request(b.peer, "work", bodies[at])
        except Dep2pError as error:
            results[at] = type(error)

    async with trio.open_nursery() as nursery:
        for at in range(len(bodies)):
            nursery.start_soon(ask, at)
    return results


async def test_each_has_a_fresh_context_and_its_own_outcome_without_a_worker(autojump_clock: Clock) -> None:
    last = contextvars.ContextVar("last", default=b"")
    tasks: set[str] = set()

    async def work(request: Request) -> bytes:
        tasks.add(trio.lowlevel.current_task().name)
        if request.body == b"fail":
            raise KeyError("no")
        before = last.get()
        last.set(request.body)
        return bytes(2_000) if request.body == b"large" else before + request.body

    async with sides(limits=Limits(message_bytes_max=1_000)) as (a, b):
        b.messaging.on_request("work", work)
        results = await ask_at_once(a, b, [b"a", b"fail", b"large", b"b"])
    assert results == [b"a", HandlerError, MessageTooLargeError, b"b"]
    assert not any("Workers" in name for name in tasks)


async def test_one_that_removes_itself_leaves_the_link_open(autojump_clock: Clock) -> None:
    served = 0

    async def thrice(request: Request) -> bytes:
        nonlocal served
        served += 1
        if served == 3:
            unregister()
        return request.body

    async with sides() as (a, b):
        unregister = b.messaging.on_request("work", thrice)
        results = await ask_at_once(a, b, [b"x"] * 10)
    assert (results.count(b"x"), results.count(NoHandlerError)) == (3, 7)


async def test_a_slow_one_holds_up_the_reader_once_and_then_goes_to_workers(autojump_clock: Clock) -> None:
    in_worker: list[bool] = []

    async def slow(request: Request) -> bytes:
        in_worker.append("Workers" in trio.lowlevel.current_task().name)
        autojump_clock.jump(0.01)
        return request.body

    async with sides() as (a, b):
        b.messaging.on_request("work", slow)
        assert await ask_at_once(a, b, [b"x"] * 20) == [b"x"] * 20
    assert 1 <= in_worker.count(False) <= 2


async def test_none_overtakes_a_request_that_waits_for_a_worker(autojump_clock: Clock) -> None:
    order: list[bytes] = []
    bodies = [b"%d" % number for number in range(60)]

    async def work(request: Request) -> bytes:
        order.append(request.body)
        autojump_clock.jump(0.0003)
        return b""

    autojump_clock.rate = 1.0  # so that the budget comes back within a read

    async with sides() as (a, b):
        b.messaging.on_request("work", work, concurrency=1)
        await a.messaging.request(b.peer, "work", b"open")
        sent: list[bytes] = []

        async def ask() -> None:
            sent.append(bodies.pop())
            await a.messaging.request(b.peer, "work", sent[-1])

        async with trio.open_nursery() as nursery:
            for _ in range(60):
                nursery.start_soon(ask)
    assert order[1:] == sent
