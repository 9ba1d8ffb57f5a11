"""A gateway has one subscription for each browser, and its daemon restarts or cannot be reached."""

import logging

import pytest
import trio

from dep2p import Dep2pError
from tests.node.delivery.daemons import Readers, run_at_a_site, send
from tests.node.realm.member_events_setup import lines_by_function

SENT = [b"0", b"1", b"2"]


@pytest.mark.parametrize("restarts", [1, 2])
@pytest.mark.parametrize("options", [{}, {"keep_seat": False}, {"keep_seat": True}], ids=str)
def test_newcomers_do_not_take_the_backlogs_of_browsers_that_reconnect(tmp_path, options, restarts):
    async def story(site):
        home, peer = await site.pair()
        async with home.client() as gateway, peer.client() as author, Readers() as browsers:
            got = [await browsers.start(gateway.subscribe("news", **options)) for _ in range(4)]
            await trio.sleep(3)
            await home.stop()
            for body in SENT:
                await author.publish_reliably("news", body)
            await trio.sleep(8)
            await home.start()
            await peer.connect(home)
            for _ in range(2):
                await browsers.start(gateway.subscribe("news", **options))
            if restarts == 2:
                await home.restart(0)
            await trio.sleep(130)
        assert got == [SENT] * 4

    run_at_a_site(story, tmp_path)


@pytest.mark.parametrize("options", [{}, {"durable": "mine"}], ids=str)
def test_a_subscriber_whose_connection_broke_misses_nothing(tmp_path, caplog, options):
    async def story(site):
        home, peer = await site.pair()
        async with home.client() as service, peer.client() as author, Readers() as readers:
            await author.queues.of("team").create("kept", {"capture": "news"})
            await trio.sleep(3)
            got = await readers.start(service.subscribe("news", **options))
            await trio.sleep(3)
            home.is_reachable = False
            home.cut_newest_link()
            await trio.sleep(2)
            await send(author, b"during")
            home.is_reachable = True
            await trio.sleep(20)
            await send(author, b"after")
            await trio.sleep(5)
        return got

    caplog.set_level(logging.WARNING)
    assert run_at_a_site(story, tmp_path) == [b"during", b"after"]
    assert ("may lack what was published meanwhile" in caplog.text) == (not options)


def lines_for_each(count, root):
    """Return the lines of Python that one subscription takes to resume after a restart, and to close."""

    async def story(site):
        home = await site.daemon()
        async with home.client() as gateway, Readers() as browsers:
            got = [browsers.start_soon(gateway.subscribe("news")) for _ in range(count)]
            await trio.sleep(7)
            await home.restart(0)
            with lines_by_function() as resuming:
                await trio.sleep(10)
            await gateway.publish("news", b"back")
            await trio.sleep(1)
            assert got == [[b"back"]] * count
            with lines_by_function() as closing:
                for each in got:
                    each.stop()
                await trio.sleep(70)
        return resuming.total() / count, closing.total() / count

    return run_at_a_site(story, root / str(count))


def test_resuming_and_closing_the_subscriptions_of_one_topic_is_linear(tmp_path):
    for few, many in zip(lines_for_each(50, tmp_path), lines_for_each(200, tmp_path), strict=True):
        assert many < 1.1 * few


def test_idle_readers_of_a_capture_leave_room_for_their_members_other_requests(tmp_path, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.messaging.admission._HISTORY_JOBS_MAX", 16)

    async def story(site):
        hub, home = await site.daemon({"limits.handlers_per_peer_max": "8"}), await site.daemon()
        await home.connect(hub)
        async with hub.client() as shop, home.client() as gateway, Readers() as readers:

            @shop.on_request("price")
            async def price(_request):
                return b"250"

            async def open_readers(numbers):
                for number in numbers:
                    await readers.start(gateway.subscribe(f"user.{number}", durable=f"user{number}"))

            await shop.queues.of("team").create("events", {"capture": "user.>"})
            await trio.sleep(3)
            await open_readers(range(12))
            await trio.sleep(3)
            assert await gateway.request(hub.host.peer_id, "price", b"tea", timeout_s=5) == b"250"
            with pytest.raises(Dep2pError, match=r"16 readers of this peer read history .*handlers_per_peer_max"):
                await open_readers(range(12, 20))

    run_at_a_site(story, tmp_path)
