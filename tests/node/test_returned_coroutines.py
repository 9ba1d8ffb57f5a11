"""A node calls an untyped handler directly, and still runs a coroutine that it returns."""

import pytest
import trio

from dep2p import RequestTimeoutError
from dep2p.base.handler_path import handler_path
from dep2p.testing import open_nodes


@pytest.mark.parametrize("kind", ["request", "notify"])
def test_an_untyped_handler_gets_no_wrapper(kind):
    async def handle(_message):
        pass

    assert handler_path(handle, kind, "a", "node") is handle


@pytest.mark.parametrize("service", [{}, {"group": "workers"}])
async def test_the_returned_coroutine_runs_once_and_within_its_request(autojump_clock, service):
    calls, done = [], []

    async def charge(message):
        await trio.sleep(1)
        done.append(message.body)
        return message.body

    async def handle(message):
        calls.append(message.body)
        return charge(message)

    async with open_nodes(2) as (caller, server):
        server.on_request("a", **service)(handle)
        server.on_notify("a")(handle)
        for body in (b"1", b"2"):
            assert await caller.request(server.peer_id, "a", body) == body
        for body in (b"3", b"4"):
            await (await caller.send(server.peer_id, "a", body, reliable=True)).wait()
            assert done[-1] == body
        await caller.notify(server.peer_id, "a", b"5")
        await trio.sleep(2)
        with pytest.raises(RequestTimeoutError):
            await caller.request(server.peer_id, "a", b"late", timeout_s=0.5)
        await trio.sleep(2)
    assert done == [b"1", b"2", b"3", b"4", b"5"]
    assert calls == [*done, b"late"]
