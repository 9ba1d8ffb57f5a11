"""A second connection takes over, as a direct one does from a relayed one, while work is under way on the first."""

from unittest.mock import patch

import pytest
import trio

from dep2p.errors import NotMemberError, RequestTimeoutError
from dep2p.node.messaging.service import Notification, Request
from tests.node.messaging.nodes import Side, settled, sides


async def move(a: Side, b: Side) -> None:
    with patch.object(a.host, "connections", return_value=[]):
        newer = await a.host.dial(b.peer)
    for each in a.host.connections(b.peer):
        each.is_superseded = each is not newer


async def never(_request: Request) -> bytes:
    await trio.sleep_forever()


@pytest.mark.parametrize(("count", "size_bytes"), [(20, 1), (5_000, 2_000)])
async def test_notifies_keep_their_order_and_none_is_lost(
    autojump_clock: trio.abc.Clock, count: int, size_bytes: int
) -> None:
    async with sides(features=frozenset()) as (a, b):
        got: list[int] = []

        async def slow(notification: Notification) -> None:
            await trio.sleep(1)
            got.append(int(notification.body))

        b.messaging.on_notify("n", slow)
        for number in range(count):
            if number == count - 10:
                await move(a, b)
            await a.messaging.notify(b.peer, "n", str(number).encode().ljust(size_bytes))
        await trio.sleep(count + 1)
        assert a.count("links_moved") == 1
        assert got == list(range(count))


@pytest.mark.parametrize("error", [RequestTimeoutError, NotMemberError])
async def test_a_request_on_the_old_link_ends_in_time_and_holds_up_no_notify_for_long(
    autojump_clock: trio.abc.Clock, error: type[Exception]
) -> None:
    async with sides() as (a, b):
        came = trio.Event()

        async def note(_notification: Notification) -> None:
            came.set()

        async def ask() -> None:
            with trio.fail_after(61), pytest.raises(error):
                await a.messaging.request(b.peer, "never", b"", timeout_s=60.0)

        b.messaging.on_request("never", never)
        b.messaging.on_notify("n", note)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await settled()
            await move(a, b)
            await a.messaging.notify(b.peer, "n", b"")
            with trio.fail_after(6):
                await came.wait()
            assert a.count("links_moved") == 1
            if error is NotMemberError:
                a.gate.expel(b.peer)
            a.host.network.latency_s = 100.0  # no word of the peer ends the request
