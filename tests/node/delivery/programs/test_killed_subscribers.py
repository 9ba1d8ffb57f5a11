"""A subscriber that is killed costs no other program anything, although its daemon sees only a broken connection."""

import os
from unittest.mock import patch

import pytest
import trio

from dep2p import NoPeersSubscribedError
from dep2p.node.delivery.programs.seat_store import SeatStore
from tests.node.delivery.daemons import Readers, at_a_site, has_ended, run_at_a_site, send


async def read_until_killed(daemon, **options):
    async with daemon.client(reconnect_s=0) as client, Readers() as readers:
        got = await readers.start(client.subscribe("news", **options))
        await trio.sleep(3)
        daemon.cut_newest_link()
    await trio.sleep(2)
    return got


@at_a_site
async def test_a_receipt_does_not_wait_for_it(site):
    home, peer = await site.pair()
    async with peer.client() as author, Readers() as readers:
        await readers.start(author.subscribe("news"))
        await read_until_killed(home, keep_seat=True)
        with trio.fail_after(0.5):
            await send(author, b"x")


@at_a_site
async def test_a_publish_without_another_reader_waits_for_its_restart(site):
    home, peer = await site.pair()
    for daemon in (peer, home):
        await read_until_killed(home, keep_seat=True)
        async with daemon.client() as author, home.client() as service:
            published = await author.publish_reliably("news", b"x")
            await trio.sleep(20)
            assert not await has_ended(published)
            async with service.subscribe("news", keep_seat=True) as news:
                assert (await anext(news)).body == b"x"
            await published.wait()


@at_a_site
async def test_a_publish_for_a_killed_script_alone_is_refused(site):
    home, peer = await site.pair()
    await read_until_killed(home, keep_seat=False)
    await trio.sleep(60)
    async with peer.client() as author:
        with pytest.raises(NoPeersSubscribedError):
            await send(author, b"x")


@at_a_site
async def test_a_queued_publish_waits_for_a_real_reader(site):
    home, peer = await site.pair()
    await read_until_killed(home, keep_seat=True)
    async with peer.client() as author, home.client() as later, Readers() as readers:
        await author.publish("news", b"queued", on_no_peers="queue")
        await trio.sleep(5)
        got = await readers.start(later.subscribe("news", keep_seat=False))
        await trio.sleep(10)
    assert got == [b"queued"]


@at_a_site
async def test_each_run_of_a_script_under_a_timeout_begins_with_a_current_value(site):
    home, peer = await site.pair()

    async def measure():
        while True:
            await author.publish_reliably("news", b"%f" % trio.current_time())
            await trio.sleep(1.1)

    async with peer.client() as author, Readers() as readers, trio.open_nursery() as nursery:
        await readers.start(author.subscribe("news"))
        nursery.start_soon(measure)
        for keep_seat, pause_s in [(False, 25), (False, 25), (None, 70), (None, 70), (None, 0)]:
            began_s = trio.current_time()
            assert float((await read_until_killed(home, keep_seat=keep_seat))[0]) > began_s - 0.5
            await trio.sleep(pause_s)
        nursery.cancel_scope.cancel()


@at_a_site
async def test_nothing_piles_up_for_it_before_a_thin_link_once_its_time_is_up(site):
    home, peer = await site.pair()
    site.network.bytes_per_s = 8_000
    async with peer.client() as author, home.client() as script, Readers() as readers:
        await readers.start(author.subscribe("news"))
        await read_until_killed(home, keep_seat=True)
        await trio.sleep(240)
        for _ in range(70):
            await send(author, os.urandom(20_000))
            await trio.sleep(1)
        got = await readers.start(script.subscribe("news", keep_seat=False))
        with trio.fail_after(4.5):
            await send(author, b"x")
    assert got == [b"x"]


@pytest.mark.parametrize(("share", "delay_max_s"), [(0.5, 2), (1.5, 150)])
def test_on_a_thin_link_a_new_reader_waits_only_for_what_the_link_has_not_carried(tmp_path, share, delay_max_s):
    """The traffic for a service that has been stopped for four minutes takes ``share`` of a link of 64 kbit/s."""

    async def story(site):
        home, peer = await site.pair()
        site.network.bytes_per_s = 8_000
        async with peer.client() as author, home.client() as script, Readers() as readers:
            await readers.start(author.subscribe("news"))
            await read_until_killed(home, keep_seat=True)
            for _ in range(120):
                await send(author, os.urandom(round(16_000 * share)))
                await trio.sleep(2)
            await readers.start(script.subscribe("news", keep_seat=False))
            began_s = trio.current_time()
            await send(author, b"x")
            return trio.current_time() - began_s

    delay_s = run_at_a_site(story, tmp_path)
    print(f"the new reader has waited {delay_s:.1f} s")
    assert delay_s < delay_max_s


async def restart_behind(site, bytes_per_s, latency_s, catching_up_s):
    home, peer = await site.pair()
    bodies = [os.urandom(20_000) for _ in range(20)]
    async with peer.client() as author, Readers() as readers:
        await readers.start(author.subscribe("news"))
        await read_until_killed(home, keep_seat=True)
        site.network.bytes_per_s, site.network.latency_s = bytes_per_s, latency_s
        for body in bodies:
            await send(author, body)
            await trio.sleep(1)
        async with home.client() as service, service.subscribe("news", keep_seat=True) as news:
            with trio.fail_after(catching_up_s):
                assert [(await anext(news)).body for _ in bodies] == bodies


@at_a_site
async def test_it_gets_all_over_a_thin_link_if_it_is_back_in_time(site):
    await restart_behind(site, bytes_per_s=8_000, latency_s=0.01, catching_up_s=40)


@at_a_site
async def test_it_gets_all_over_a_long_link_if_it_is_back_in_time(site):
    await restart_behind(site, bytes_per_s=1_000_000, latency_s=1.5, catching_up_s=15)


@at_a_site
async def test_the_messages_of_its_next_process_are_not_stored_for_it(site):
    home = await site.daemon()
    async with home.client() as old, Readers() as readers:
        await readers.start(old.subscribe("news", keep_seat=True))
        home.cut_newest_link()
        await trio.sleep(0.001)
    async with home.client() as new, Readers() as readers:
        await readers.start(new.subscribe("news", keep_seat=True))
        with patch.object(SeatStore, "_row", autospec=True, side_effect=SeatStore._row) as stored:
            await send(new, *[b"x"] * 20)
    assert not stored.called


@at_a_site
async def test_the_messages_for_a_running_subscriber_are_not_held_to_bursts_on_a_long_link(site):
    home, peer = await site.pair()
    async with peer.client() as author, home.client() as service, Readers() as readers:
        got = await readers.start(service.subscribe("news"))
        await send(author, b"first")
        site.network.latency_s = 1.5
        for _ in range(20):
            await author.publish_reliably("news", os.urandom(20_000))
            await trio.sleep(0.25)
        await trio.sleep(3)
        assert len(got) == 21
