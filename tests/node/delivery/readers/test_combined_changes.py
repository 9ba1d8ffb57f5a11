"""Two changes of readers that meet lose nothing silently."""

import pytest
import trio

from dep2p import Identity, Lagged, Node, Realm
from tests.node.delivery.log.log_setup import in_a_fleet, numbers, read
from tests.node.delivery.readers.changing_readers_setup import capture, dead_capture, history, publish


def state(node):
    return [e.last_error for e in node.delivery().outbox()], [e.reason for e in node.delivery().log.lost.all()]


@in_a_fleet
async def test_a_full_capture_gets_the_backlog_although_its_member_kept_last_values(fleet):
    old = await dead_capture(fleet)
    await capture(fleet.hub, "last", capture_last=True)
    async with fleet.running("site") as site:
        await publish(site, numbers(5))
        await trio.sleep(10)
        await capture(fleet.hub)
        await fleet.hub.governance().remove(old)
        await trio.sleep(60)
        assert await history(fleet.hub) == numbers(5), state(site)


@pytest.mark.long
@in_a_fleet
async def test_a_capture_that_is_made_twice_gets_the_backlog_twice(fleet):
    old = await dead_capture(fleet)
    async with fleet.running("site") as site:
        await capture(fleet.hub)
        await publish(site, numbers(5))
        await trio.sleep(10)
        await fleet.hub.queues.of("fleet").delete("history")
        await trio.sleep(10)
        await capture(fleet.hub)
        await fleet.hub.governance().remove(old)
        await trio.sleep(60)
        assert await history(fleet.hub) == numbers(5), state(site)


@pytest.mark.long
@pytest.mark.parametrize("is_leaf", [False, True])
def test_two_deleted_captures_do_not_stand_in_for_each_other(tmp_path, is_leaf):
    async def story(fleet):
        await capture(fleet.hub)
        async with fleet.running("old") as old, fleet.running("site", is_leaf=is_leaf) as site:
            await capture(old)
            await publish(site, [b"x"])
            await trio.sleep(5)
            await fleet.cut(site, old, fleet.hub)
            await publish(site, numbers(5))
            for n in (old, fleet.hub):
                await n.queues.of("fleet").delete("history")
            fleet.network.heal()
            await trio.sleep(120)
            await capture(fleet.hub)
            assert await history(fleet.hub) == numbers(5), state(site)

    in_a_fleet(story)(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("is_leaf", [False, True])
def test_a_site_that_returns_long_after_a_removal_delivers_its_backlog(tmp_path, is_leaf):
    async def story(fleet):
        old = await dead_capture(fleet, is_leaf)
        async with fleet.running("site") as site:
            await publish(site, numbers(5))
        await fleet.hub.governance().remove(old)
        await trio.sleep(1400)
        async with fleet.running("site") as site:
            await trio.sleep(60)
            vacant = site.delivery().topics.capture_replacement.vacancies("a.b")
            await capture(fleet.hub)
            assert (await history(fleet.hub), state(site), bool(vacant)) == (numbers(5), ([], []), True)

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_an_offline_leaf_drops_no_backlog_for_the_sake_of_unknown_readers(fleet):
    async with fleet.hub.subscribe("a.>"), fleet.running("site", is_leaf=True) as site:
        await publish(site, [b"first"])
    fleet.network.partition(fleet.hub.peer_id, site.peer_id)
    async with fleet.running("site", delivery_disk_bytes_max=2_000_000, delivery_lost_bytes_max=1_000) as site:
        published = await publish(site, [bytes(100_000)] * 17)
        await trio.sleep(5)
        assert site.delivery().log.bounds.excess_bytes > 0 and not published[0].receipts[0].has_ended


@in_a_fleet
async def test_a_group_that_was_away_too_long_gets_a_gap(fleet):
    await capture(fleet.hub)
    async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
        async with fleet.running("w") as w, w.subscribe("a.>", group="g"):
            await trio.sleep(5)
        await trio.sleep(60)
        for b in numbers(3):
            await (await site.publish_reliably("a.b", b)).wait()
        async with fleet.running("w") as w, w.subscribe("a.>", group="g") as s:
            await publish(site, [b"n"])
            assert await read(s) == [Lagged(3), b"n"]


@in_a_fleet
async def test_a_group_that_lapses_behind_a_cut_gets_a_gap(fleet):
    await capture(fleet.hub)
    async with fleet.hub.subscribe("a.>", group="g") as jobs:
        async with fleet.running("site") as site:
            pass
        fleet.network.partition(fleet.hub.peer_id, site.peer_id)
        async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
            await trio.sleep(60)
            await site.publish_reliably("a.b", b"missed")
            fleet.network.heal()
            assert await read(jobs, 100) == [Lagged(1)]


@in_a_fleet
async def test_a_publish_between_exit_and_reboot_is_not_missed_silently(fleet):
    await capture(fleet.hub)
    async with fleet.running("site") as site:
        async with fleet.running("r") as r:
            async with r.subscribe("a.>"):
                await trio.sleep(5)
            await trio.sleep(2)
            await publish(site, [b"0"])
            await trio.sleep(2)
        await trio.sleep(10)
        await publish(site, [b"1"])
        async with fleet.running("r") as r, r.subscribe("a.>") as s:
            assert await read(s) != [b"1"]


@in_a_fleet
async def test_the_jobs_of_a_removed_worker_move(fleet):
    async with (
        fleet.running("w") as w,
        w.subscribe("a.>", group="g"),
        fleet.hub.subscribe("a.>", group="g") as s,
        fleet.running("site") as site,
    ):
        await publish(site, numbers(10))
        first = await read(s, 3)
        await fleet.hub.governance().remove(w.peer_id)
        assert sorted(first + await read(s)) == numbers(10), state(site)


@in_a_fleet
async def test_a_receipt_follows_its_message_to_the_new_capture(fleet):
    old = await dead_capture(fleet)
    async with fleet.running("site") as site:
        [p] = await publish(site, [b"0"])
        await capture(fleet.hub)
        await fleet.hub.governance().remove(old)
        await p.wait()


@in_a_fleet
async def test_two_newcomers_that_meet_only_each_other_stay_out_of_touch(fleet):
    net, realm = fleet.network, Realm.generate("fleet")
    h, a, b = (Identity.generate() for _ in range(3))

    def opened(i, r):
        return Node.open(r, host=net.host(i), identity=i, data_dir=fleet.folder / i.peer_id)

    async with opened(h, realm) as hub:
        await capture(hub)
        net.partition(h.peer_id, a.peer_id)
        net.partition(h.peer_id, b.peer_id)
        r = realm.with_bootstrap([f"{x}/p2p/{hub.peer_id}" if "/p2p/" not in x else x for x in hub.listen_addrs()])
        async with (
            opened(a, r) as one,
            opened(
                b,
                realm.with_bootstrap(
                    [
                        *[f"{x}/p2p/{hub.peer_id}" if "/p2p/" not in x else x for x in hub.listen_addrs()],
                        *[f"{x}/p2p/{one.peer_id}" if "/p2p/" not in x else x for x in one.listen_addrs()],
                    ]
                ),
            ) as two,
            two.subscribe("a.>") as s,
        ):
            await trio.sleep(20)
            await publish(one, numbers(5))
            await read(s, 5)
            net.heal()
            await trio.sleep(200)
            assert await history(hub) == numbers(5), state(one)


@in_a_fleet
async def test_a_site_that_restarts_before_its_first_contact_keeps_what_it_has_accepted(fleet):
    await capture(fleet.hub)
    fleet.identities["site"] = Identity.generate()
    fleet.network.partition(fleet.hub.peer_id, fleet.identities["site"].peer_id)
    for body in numbers(3):
        async with fleet.running("site") as site, site.subscribe("a.>"):
            await publish(site, [body])
    fleet.network.heal()
    async with fleet.running("site"):
        assert await history(fleet.hub) == numbers(3)


@in_a_fleet
async def test_a_restart_does_not_take_an_absent_capture_for_gone(fleet):
    await dead_capture(fleet)
    await capture(fleet.hub)
    async with fleet.running("site") as site:
        await publish(site, numbers(3))
        await trio.sleep(5)
    async with fleet.running("site") as site:
        assert len(site.delivery().outbox()) == 3
        assert not site.delivery().counters().get("messages_accepted")


@in_a_fleet
async def test_a_removal_fails_the_messages_that_no_capture_of_the_member_wanted(fleet):
    async with fleet.running("old") as old, old.subscribe("b"):
        await capture(old)
        await fleet.cut(old, fleet.hub)
        published = [(await publish(fleet.hub, [b""], topic))[0] for topic in ("a.b", "b")]
        await fleet.hub.governance().remove(old.peer_id)
        await trio.sleep(10)
        assert [each.receipts[0].state == "failed" for each in published] == [False, True]
        assert "was removed" in published[1].receipts[0].reason
