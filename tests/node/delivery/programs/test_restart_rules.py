"""What the next run of a service, a group or a script gets, and when what they have left ends."""

from contextlib import asynccontextmanager, chdir, suppress

import pytest
import trio

from dep2p import DeliveryFailedError, DeliveryUnknownError, Lagged, NoPeersSubscribedError
from tests.node.delivery.daemons import Readers, at_a_site, has_ended, run_at_a_site, send

SERVICE_AND_GROUP = pytest.mark.parametrize("options", [{}, {"group": "billing"}], ids=["service", "group"])


@asynccontextmanager
async def shop(daemon, every_s=None, *, is_read=True):
    """Yield a publisher that has a reader of its own. With ``every_s`` it publishes the time."""

    async def publish():
        while True:
            with suppress(NoPeersSubscribedError):
                await author.publish_reliably("news", b"%d" % trio.current_time())
            await trio.sleep(every_s)

    async with daemon.client() as author, Readers() as readers, trio.open_nursery() as nursery:
        if is_read:
            await readers.start(author.subscribe("news", keep_seat=False))
        if every_s:
            nursery.start_soon(publish)
        yield author
        nursery.cancel_scope.cancel()


async def run(daemon, seconds, **options):
    """Run one process until its supervisor stops it, and return what it got."""
    async with daemon.client(reconnect_s=0) as client, Readers() as readers:
        got = await readers.start(client.subscribe("news", **options))
        await trio.sleep(seconds)
    return got


def gaps_in(got):
    return [each.count for each in got if isinstance(each, Lagged)]


def is_complete(got, every_s):
    times = [int(each) for each in got]
    return len(times) == len(set(times)) == (max(times) - min(times)) // every_s + 1


# Services


@SERVICE_AND_GROUP
@pytest.mark.parametrize("restart_at_s", [None, 0, 100])
def test_a_deploy_of_four_minutes_misses_nothing_even_if_it_restarts_the_daemon(tmp_path, options, restart_at_s):
    async def story(site):
        home, peer = await site.pair()
        async with shop(peer, 10):
            got = await run(home, 70, **options)
            await trio.sleep(restart_at_s or 0)
            if restart_at_s is not None:
                await home.restart(30)
                await peer.connect(home)
            await trio.sleep(210 - (restart_at_s or 0))
            got += await run(home, 20, **options)
        assert is_complete(got, 10) and len(got) > 28

    run_at_a_site(story, tmp_path)


@SERVICE_AND_GROUP
def test_a_later_return_gets_a_gap_once(tmp_path, options):
    async def story(site):
        home, peer = await site.pair()
        async with shop(peer, 20):
            await run(home, 70, **options)
            await trio.sleep(340)
            late, again = await run(home, 30, **options), await run(home, 30, **options)
        assert sum(gaps_in(late)) >= (1 if options else 14) and not gaps_in(again)

    run_at_a_site(story, tmp_path)


@SERVICE_AND_GROUP
@pytest.mark.parametrize("pause_s", [10, 3_700])
def test_a_late_service_gets_a_gap_although_its_five_minutes_were_quiet(tmp_path, pause_s, options):
    async def story(site):
        home = await site.daemon()
        await run(home, 70, **options)
        await trio.sleep(310 + pause_s)
        await home.restart()
        assert await run(home, 5, **options) == [Lagged(1)]

    run_at_a_site(story, tmp_path)


@at_a_site
async def test_the_gap_counts_what_other_programs_of_the_node_got_meanwhile(site):
    home = await site.daemon()
    async with shop(home) as author:
        await run(home, 70)
        await send(author, b"in the five minutes")
        await trio.sleep(310)
        await send(author, b"later", b"much later")
        assert await run(home, 5) == [Lagged(3)]


@at_a_site
async def test_a_process_that_returns_late_beside_another_of_its_name_gets_a_gap(site):
    home = await site.daemon()
    async with home.client() as author, home.client() as twin, Readers() as readers:
        await readers.start(twin.subscribe("news"))
        await run(home, 70)
        await send(author, b"in its minute")
        await trio.sleep(100)
        await send(author, b"later")
        assert await run(home, 70) == [Lagged(2)]
        assert await run(home, 5) == []


@at_a_site
async def test_overlapping_deploys_get_no_gap(site):
    home, runs = await site.daemon(), []

    async def release():
        runs.append(await run(home, 290))

    async with shop(home, 20), trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(release)
            await trio.sleep(201)
    assert len(runs) == 3 and not any(map(gaps_in, runs))


def test_deploys_to_new_directories_repeat_nothing(tmp_path):
    async def story(site):
        home, got = await site.daemon(), []
        async with shop(home, 10):
            for release, lasts_s in enumerate([122, 122, 400, 30]):
                (folder := tmp_path / f"release-{release}").mkdir()
                with chdir(folder):
                    got += await run(home, lasts_s)
                await trio.sleep(5)
        assert is_complete(got, 10)

    run_at_a_site(story, tmp_path)


@at_a_site
async def test_a_service_that_leaves_its_loop_on_a_flag_keeps_its_backlog(site):
    home = await site.daemon()
    async with shop(home) as author:
        async with home.client() as service, service.subscribe("news") as news:
            await trio.sleep(70)
            await send(author, b"in hand", b"unread")
            await anext(news)
        assert await run(home, 5) == [b"unread"]


@at_a_site
async def test_a_service_that_starts_seven_minutes_after_its_machine_gets_the_backlog(site):
    home, peer = await site.pair()
    async with peer.client() as author:
        await run(home, 70)
        await home.stop()
        await trio.sleep(60)
        await author.publish_reliably("news", b"of the night")
        await home.start()
        await peer.connect(home)
        await trio.sleep(420)
        assert [each for each in await run(home, 10) if not isinstance(each, Lagged)] == [b"of the night"]


@SERVICE_AND_GROUP
@pytest.mark.parametrize("off_after_s", [120, 400])
def test_a_laptop_that_is_switched_off_after_its_program_delays_no_receipt(tmp_path, options, off_after_s):
    async def story(site):
        laptop, peer = await site.pair()
        async with shop(peer) as author:
            await run(laptop, 70, **options)
            await trio.sleep(off_after_s)
            await laptop.stop()
            await trio.sleep(60)
            assert await has_ended(await author.publish_reliably("news", b"x"))

    run_at_a_site(story, tmp_path)


@SERVICE_AND_GROUP
def test_a_machine_that_is_switched_off_for_ten_minutes_in_a_deploy_gets_a_gap(tmp_path, options):
    async def story(site):
        laptop, peer = await site.pair()
        async with shop(peer, 20):
            await run(laptop, 70, **options)
            await trio.sleep(100)
            await laptop.stop()
            await trio.sleep(600)
            await laptop.start()
            await peer.connect(laptop)
            assert gaps_in(await run(laptop, 20, **options))

    run_at_a_site(story, tmp_path)


@at_a_site
async def test_a_late_worker_gets_no_gap_if_another_member_has_kept_its_group_going(site):
    home, peer = await site.pair()
    async with peer.client() as other, Readers() as readers:
        await readers.start(other.subscribe("news", group="billing"))
        await run(home, 70, group="billing")
        await trio.sleep(320)
        assert await run(home, 5, group="billing") == []


@SERVICE_AND_GROUP
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_publish_waits_for_its_only_reader_to_restart_and_says_so(tmp_path, options, is_remote):
    async def story(site):
        home, peer = await site.pair()
        async with (peer if is_remote else home).client() as author:
            await run(home, 70, **options)
            await trio.sleep(200)
            published = await author.publish_reliably("news", b"x")
            with pytest.raises(DeliveryUnknownError, match=f"only subscriber, on {home.host.peer_id}.*outbox replay"):
                await published.wait()
            assert await run(home, 5, **options) == [Lagged(1), b"x"]
            await published.wait()

    run_at_a_site(story, tmp_path)


@pytest.mark.long_except("service")
@SERVICE_AND_GROUP
def test_a_restarting_only_reader_does_not_slow_its_publisher_down(tmp_path, options):
    async def story(site):
        home, peer = await site.pair()
        bodies = [b"%d" % each for each in range(1_100)]
        async with peer.client() as author:
            await run(home, 70, **options)
            await trio.sleep(2)
            with trio.fail_after(100):
                for body in bodies:
                    await author.publish_reliably("news", body)
            assert await run(home, 30, **options) == bodies

    run_at_a_site(story, tmp_path)


# Scripts


@at_a_site
async def test_a_periodic_script_in_a_group_gets_no_gap(site):
    home = await site.daemon()
    async with shop(home, 30):
        for _ in range(3):
            assert not gaps_in(await run(home, 40, group="billing"))
            await trio.sleep(400)


async def age_of_first(daemon, error=None):
    with suppress(OSError):
        async with daemon.client() as client, client.subscribe("news") as news:
            began_s, first = trio.current_time(), await anext(news)
            if error:
                raise error
            return began_s - int(first.body)
    return None


@pytest.mark.parametrize("is_read", [True, False])
def test_a_script_that_has_failed_once_gets_no_gap_and_current_values_again(tmp_path, is_read):
    async def story(site):
        home = await site.daemon()
        async with shop(home, 5, is_read=is_read):
            await age_of_first(home, OSError())
            ages = []
            for _ in range(3):
                await trio.sleep(422)
                ages.append(await age_of_first(home))
        assert max(ages[1:]) < 1

    run_at_a_site(story, tmp_path)


@at_a_site
async def test_a_failed_script_gets_no_gap_after_a_restart_of_its_node(site):
    home = await site.daemon()
    await fail_at_once(home)
    await trio.sleep(70)
    await home.restart()
    assert await run(home, 5) == []


async def fail_at_once(daemon):
    with suppress(OSError):
        async with daemon.client() as client, client.subscribe("news"):
            raise OSError


@at_a_site
async def test_requests_that_subscribe_under_a_timeout_get_current_values(site):
    home = await site.daemon()
    async with shop(home, 1), home.client() as one, home.client() as other:
        for worker in (one, other) * 2:
            began_s, times = trio.current_time(), []
            with trio.move_on_after(2.5):
                async with worker.subscribe("news") as news:
                    async for each in news:
                        times.append(int(each.body))
            assert min(times) > began_s - 1
            await trio.sleep(10)


@at_a_site
async def test_what_a_script_leaves_reaches_no_later_subscription(site):
    home, peer = await site.pair()
    async with peer.client() as author:
        async with home.client() as script, script.subscribe("news") as news:
            published = [await author.publish_reliably("news", each) for each in (b"read", b"left")]
            await anext(news)
        await trio.sleep(20)
        with pytest.raises(DeliveryFailedError, match="a script has ended"):
            await published[1].wait()
        assert await run(home, 5, keep_seat=True) == []


# Backlogs


@at_a_site
async def test_a_backlog_is_listed_as_failed_after_an_hour_unless_it_names_the_member(site):
    home = await site.daemon()
    async with home.client() as author:
        async with home.client() as service, service.subscribe("news", keep_seat=True):
            await author.publish_reliably("news", b"for any reader")
            await author.publish_reliably("news", b"named", critical_peers=[await author.peer_id()])
        await trio.sleep(3_500)
        assert not (await author.outbox.listing(failed=True)).items
        await trio.sleep(500)
        (failed,) = (await author.outbox.listing(failed=True)).items
        assert "dep2p outbox replay" in failed.last_error
        assert await run(home, 5) == [Lagged(1), b"named"]


@at_a_site
async def test_a_message_for_too_many_readers_to_list_does_not_count_as_named(site):
    home, peer = await site.pair()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dep2p.node.delivery.log.record_entry._SENT_TO_MAX", 0)
        async with peer.client() as author:
            async with home.client() as script, script.subscribe("news", keep_seat=False):
                published = await author.publish_reliably("news", b"left")
                await trio.sleep(1)
            with pytest.raises(DeliveryFailedError, match="a script has ended"):
                await published.wait()


@at_a_site
async def test_the_oldest_of_too_many_resting_seats_end_early_and_keep_their_gaps(site):
    home = await site.daemon()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dep2p.protocols.delivery.seats.lifetimes._RESTING_MAX", 2)
        async with home.client() as gateway:
            for topic in ("news", "b", "c"):
                async with gateway.subscribe(topic, keep_seat=True):
                    await trio.sleep(1)
        await trio.sleep(310)
    assert list(home.control.node.pubsub().reliable._programs.seats.table.logs) == ["b", "c"]
    assert await run(home, 5, keep_seat=True) == [Lagged(1)]
