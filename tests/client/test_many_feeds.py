"""One client with more subscriptions than its link has places for calls, and the bound on all their buffers."""

import asyncio
import tracemalloc
from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import Limits, Realm
from dep2p.client import Client
from dep2p.client.link.asyncio_shell import AsyncioLink
from dep2p.client.models import FeedInterrupted
from dep2p.client.reconnection.outages import DaemonWatch, Outages, ReconnectBounds
from dep2p.control.errors import DaemonUnreachableError
from dep2p.daemon.bounds import ControlBounds
from dep2p.errors import Dep2pError
from tests.daemon.api.fake_node import ANN
from tests.daemon.api.harness import serving


@pytest.mark.real
def test_open_feeds_leave_the_link_s_places_to_other_calls():
    async def main():
        async with Client.open(served.socket) as client, AsyncExitStack() as stack:
            for number in range(20):
                await stack.enter_async_context(client.subscribe(f"room-{number}"))
            assert await client.request(ANN, "x", b"ab") == b"ba"
            with pytest.raises(Dep2pError, match="control_subscriptions_max"):
                await stack.enter_async_context(client.listen("more"))
            assert served.server.connection_count == 1

    with serving(ControlBounds(link_calls_max=2, subscriptions_max=20)) as served:
        trio.run(main)


@pytest.mark.real
async def test_the_fullest_subscription_is_cut_off_when_all_together_hold_too_much():
    limits = Limits(control_subscriptions_bytes_max=1 << 20)
    async with (
        Client.embedded(Realm.generate("team"), limits=limits) as client,
        client.subscribe("unread") as unread,
        client.subscribe("quiet") as quiet,
    ):
        await client.publish("quiet", b"kept")
        for _ in range(40):
            await client.publish("unread", bytes(100_000))
        while "subscriptions_cut_off" not in await client.admin.metrics():  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.2)
        while not isinstance(await anext(unread), FeedInterrupted):
            pass
        assert (await anext(quiet)).body == b"kept"


async def test_a_thousand_feeds_try_an_absent_daemon_no_more_often_than_a_few(autojump_clock):
    watch, tries = DaemonWatch("there", ReconnectBounds()), []

    async def attempt():
        if trio.current_time() < 2:
            tries.append(trio.current_time())
            raise DaemonUnreachableError("gone")

    async def feed():
        outages = Outages(watch, "a feed", loses=True)
        outages.lost(DaemonUnreachableError("gone"))
        await outages.over(attempt)
        outages.resumed()

    async with trio.open_nursery() as nursery:
        for _ in range(1_000):
            nursery.start_soon(feed)
    assert 0 < len(tries) <= 100


@pytest.mark.real
async def test_a_message_that_is_being_written_counts_against_the_bound_of_all_subscriptions():
    limits = Limits(control_subscriptions_bytes_max=500_000)
    async with Client.embedded(Realm.generate("team"), limits=limits) as client, client.subscribe("unread"):
        await client.publish("unread", bytes(900_000))  # larger than the link's window, so the write waits
        while "subscriptions_cut_off" not in await client.admin.metrics():  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.2)


async def test_a_long_outage_wakes_few_of_a_thousand_feeds_and_all_resume_at_once(autojump_clock, monkeypatch):
    watch, wakes, may_probe = DaemonWatch("there", ReconnectBounds()), [], DaemonWatch.may_probe
    monkeypatch.setattr(DaemonWatch, "may_probe", lambda self: wakes.append(None) or may_probe(self))

    async def attempt():
        if trio.current_time() < 5:
            raise DaemonUnreachableError("gone")

    async def feed():
        outages = Outages(watch, "a feed", loses=True)
        outages.lost(DaemonUnreachableError("gone"))
        await outages.over(attempt)
        outages.resumed()

    with trio.fail_after(5.2):
        async with trio.open_nursery() as nursery:
            for _ in range(1_000):
                nursery.start_soon(feed)
    assert len(wakes) < 4_000


def test_a_link_that_has_not_connected_holds_no_read_buffer():
    async def bytes_of_links(count):
        tracemalloc.start()
        try:
            links = [AsyncioLink(b"", 1.0) for _ in range(count)]
            return tracemalloc.get_traced_memory()[0] / len(links)
        finally:
            tracemalloc.stop()

    assert asyncio.run(bytes_of_links(20)) < 20_000
