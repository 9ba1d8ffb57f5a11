"""A subscription's seat outlives its program, and goes to the next process of its script."""

from contextlib import AsyncExitStack, ExitStack
from unittest.mock import Mock, patch

import pytest
import trio
from msgspec import msgpack

from dep2p import Lagged
from dep2p.calls.topics import ReaderOptions, TopicFailure
from dep2p.client.confirmation import ClientHold, FeedConfirmer, HandledMessages
from dep2p.client.subscription.reading import ClientSubscription
from dep2p.client.topic_place import TopicPlace
from dep2p.errors import StoreFullError
from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.testing import open_nodes
from tests.node.delivery.log.log_setup import in_a_fleet, numbers, read
from tests.node.delivery.programs.deploys_setup import program
from tests.node.delivery.programs.returning_programs_setup import SENT, publish


@pytest.mark.parametrize(
    ("first", "second", "pause_s", "expected"),
    [
        (("slow.py", 2), ("slow.py", 3), 50, SENT),
        (("slow.py", 2), ("slow.py", 3), 70, []),
        (("slow.py", 2), ("other.py", 3), 0, []),
        (("pytest", 2), ("pytest", 2), 0, []),
        (("dep2p", 2), ("dep2p", 3), 0, []),
    ],
)
def test_only_the_next_process_of_a_script_takes_its_seat(tmp_path, first, second, pause_s, expected):
    async def story(fleet):
        async with program(fleet.hub, "fast.py", 1) as fast:
            async with program(fleet.hub, *first):
                await publish(fleet, SENT[:3])
            await publish(fleet, SENT[3:])
            assert await read(fast, 1) == SENT
            await trio.sleep(pause_s)
            async with program(fleet.hub, *second) as messages:
                assert await read(messages, 5) == expected
        assert [each.count for each in fleet.hub.losses.unacknowledged] == [len(SENT)] * (pause_s == 70)

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_process_that_overlaps_its_predecessor_is_told_what_it_lacks(fleet):
    async def run_old(task_status):
        async with program(fleet.hub, "slow.py", 2):
            task_status.started()
            await trio.sleep(10)

    async with program(fleet.hub, "fast.py", 1) as fast, trio.open_nursery() as nursery:
        await nursery.start(run_old)
        await publish(fleet, SENT)
        await read(fast, 1)
        async with program(fleet.hub, "slow.py", 3) as new:
            assert await read(new, 20) == [Lagged(len(SENT))]


@in_a_fleet
async def test_a_renamed_script_gets_a_copy_after_a_reboot_and_expired_messages_are_a_gap(fleet):
    async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
        await fleet.hub.publish_reliably("a.b", b"old command", ttl_s=20)
        await publish(fleet, SENT)
        await read(fast, 1)
    await trio.sleep(30)
    async with fleet.running("r") as node, program(node, "new.py", 3) as new, program(node, "slow.py", 4) as slow:
        assert await read(new, 5) == await read(slow, 5) == [Lagged(1), *SENT]
        async with program(node, "fast.py", 5) as fast:
            assert await read(fast, 5) == []


@in_a_fleet
async def test_a_body_is_stored_once_for_all_seats_and_leaves_memory(fleet):
    sent = [each * 100_000 for each in numbers(6)]
    async with (
        fleet.running("r") as node,
        program(node, "fast.py", 1) as fast,
        program(node, "slow.py", 2, buffer_bytes=1) as slow,
        program(node, "other.py", 3, "a.b", buffer_bytes=1) as other,
    ):
        store = node.delivery().context.journal.store
        before = store.used_bytes
        await publish(fleet, sent)
        await read(fast, 1)
        assert 500_000 < store.used_bytes - before < 700_000
        assert node.delivery().topics._programs.seats.table.memory_bytes == 0
        assert await read(slow, 5) == await read(other, 5) == sent
        assert store.used_bytes - before < 50_000


@in_a_fleet
async def test_on_a_full_disk_the_receipts_come_and_a_reboot_leaves_a_gap(fleet):
    with ExitStack() as until_stopped:
        async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
            until_stopped.enter_context(full_disk(node))
            await publish(fleet, SENT[:3])
            await read(fast, 20)
            assert not fleet.hub.delivery().outbox()
            assert node.counters()["delivery_seat_messages_not_stored"] == 3
    async with fleet.running("r") as node, program(node, "slow.py", 3) as slow:
        await publish(fleet, SENT[3:])
        assert await read(slow, 5) == [Lagged(3), *SENT[3:]]
        assert [each.count for each in node.losses.unacknowledged] == [3]


def full_disk(node):
    reserve = node.delivery().context.journal.store._reserve
    return patch.object(reserve, "fill", side_effect=StoreFullError("no room"))


@in_a_fleet
async def test_a_seat_is_stored_when_the_disk_has_room_again(fleet):
    async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
        with full_disk(node):
            await publish(fleet, SENT[:3])
            await read(fast, 10)
        table = node.delivery().topics._programs.seats.table
        assert table.memory_bytes > 0
        await trio.sleep(6)
        assert table.memory_bytes == 0
    async with fleet.running("r") as node, program(node, "slow.py", 3) as slow:
        assert await read(slow, 5) == SENT[:3]


@in_a_fleet
async def test_a_clean_stop_stores_a_seat_that_has_found_no_room(fleet):
    with patch("dep2p.node.delivery.programs.seat_store._RETRY_S", 3_600):
        async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
            with full_disk(node):
                await publish(fleet, SENT[:3])
                await read(fast, 10)
    async with fleet.running("r") as node, program(node, "slow.py", 3) as slow:
        assert await read(slow, 5) == SENT[:3]


@in_a_fleet
async def test_the_gap_that_the_previous_release_has_stored_reaches_its_programs(fleet):
    async with fleet.running("r") as node:
        node.delivery().context.note("vacancies a.>", msgpack.encode([2, 7]))
    async with fleet.running("r") as node, program(node, "one.py", 1) as one, program(node, "two.py", 2) as two:
        assert await read(one, 1) == await read(two, 1) == [Lagged(7)]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_gap_in_the_socket_of_a_program_counts_until_it_is_confirmed(tmp_path, is_confirmed):
    async def story(fleet):
        async with fleet.running("r") as node, program(node, "hung.py", 1) as messages:
            unconfirmed = messages.pass_on()
            await fleet.hub.publish_reliably("a.b", b"", ttl_s=5)
            assert Lagged(1) in await read(messages, 600)
            unconfirmed.confirm(0, None, is_confirmed)
        async with fleet.running("r") as node, program(node, "hung.py", 2) as messages:
            assert await read(messages, 5) == ([] if is_confirmed else [Lagged(1)])

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_client_skips_what_it_has_handled_on_a_lost_connection(fleet):
    async with fleet.hub.subscribe("a.>") as messages:
        await publish(fleet, SENT)
        got = [await anext(messages) for _ in SENT]
    lost, handled = FeedConfirmer(None, "id", int), HandledMessages()
    lost.add(got[:3])
    handled.add(lost)
    assert handled.skip(got[1:], FeedConfirmer(None, "next", int)) == got[3:]


def test_a_message_that_is_held_through_a_reconnection_is_neither_repeated_nor_confirmed():
    got = [Mock(id=b"%d" % number, headers=NO_HEADERS) for number in range(4)]
    lost, new, handled = FeedConfirmer(None, "id", int), FeedConfirmer(None, "next", int), HandledMessages()
    lost.add(got)
    finished, running, failed = holds = [ClientHold(each.id, is_durable=False) for each in got[1:]]
    for number, hold in enumerate(holds, 2):
        lost.hold(hold, number)
    lost.close()
    handled.add(lost)
    finished.finish(None)
    failed.finish(TopicFailure("no", is_deliberate=False))
    assert handled.skip(got[1:], new) == got[3:]
    assert (new.holds, running.confirmer) == ({running: 2}, new)


@pytest.mark.parametrize("is_public", [False, True])
def test_a_client_skips_nothing_on_the_public_network_where_equal_bodies_may_share_an_id(is_public):
    place = TopicPlace(topic="lamp", realm=None, public=is_public)
    message = Mock(id=b"the hash of 'on'", headers=NO_HEADERS)
    messages = ClientSubscription(Mock(), place, ReaderOptions(10, 1_000, "drop_oldest", None))
    messages._inbox.confirmer = FeedConfirmer(None, "id", int)
    messages._inbox.confirmer.add([message])
    messages._inbox.end_connection()
    assert messages._inbox._handled.skip([message], Mock()) == ([message] if is_public else [])


@in_a_fleet
async def test_an_empty_seat_forgets_what_its_author_drops(fleet):
    await fleet.leave_subscribed("r", "a.b")
    await publish(fleet, SENT)
    async with fleet.running("r") as node:
        fleet.hub.delivery().drop()
        await trio.sleep(5)
        async with node.subscribe("a.b") as messages:
            assert not [each for each in await read(messages, 20) if each in SENT]


@in_a_fleet
async def test_the_gap_of_a_late_program_outlasts_another_reboot(fleet):
    async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
        await publish(fleet, SENT)
        await read(fast, 1)
    async with fleet.running("r"):
        await trio.sleep(310)
    async with fleet.running("r") as node, program(node, "slow.py", 3) as slow:
        assert await read(slow, 5) == [Lagged(len(SENT))]


@in_a_fleet
async def test_what_a_late_program_has_missed_stays_a_loss_through_another_reboot(fleet):
    async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "slow.py", 2):
        await publish(fleet, SENT)
        await read(fast, 1)
    async with fleet.running("r") as node:
        await trio.sleep(310)
        assert not node.losses.unacknowledged  # the program may have been removed
        async with program(node, "slow.py", 3) as slow:
            assert await read(slow, 5) == [Lagged(len(SENT))]
    async with fleet.running("r") as node:
        assert [each.count for each in node.losses.unacknowledged] == [len(SENT)]


@in_a_fleet
async def test_a_program_that_ends_long_before_its_node_gets_the_messages_of_the_downtime(fleet):
    async with fleet.running("r") as node:
        async with program(node, "quick.py", 1):
            await trio.sleep(5)
        await trio.sleep(40)  # while another program drains
    await trio.sleep(30)
    await publish(fleet, SENT)
    async with fleet.running("r") as node, program(node, "quick.py", 2) as messages:
        assert await read(messages, 20) == SENT


def test_the_node_logs_the_backlog_that_a_program_has_not_come_back_for(tmp_path, caplog):
    async def story(fleet):
        async with program(fleet.hub, "fast.py", 1) as fast:
            async with program(fleet.hub, "slow.py", 2), program(fleet.hub, "fast.py", 3):
                pass
            await publish(fleet, SENT)
            await read(fast, 70)

    caplog.set_level("INFO", "dep2p.delivery")
    in_a_fleet(story)(tmp_path)
    assert f"{len(SENT)} messages of 'a.>' are dropped for the program 'slow.py'" in caplog.text
    assert "fast.py" not in caplog.text


@pytest.mark.parametrize("pattern", ["a.b", "a.>"])
@pytest.mark.parametrize(("keep_seat", "expected"), [(True, SENT), (None, []), (False, [])])
def test_an_embedded_node_keeps_a_seat_only_on_request(tmp_path, pattern, keep_seat, expected):
    async def story(fleet):
        async with program(fleet.hub, "fast.py", 1) as fast:
            async with fleet.hub.subscribe(pattern, keep_seat=keep_seat):
                await publish(fleet, SENT)
            await read(fast, 40)
            async with fleet.hub.subscribe(pattern, keep_seat=keep_seat) as messages:
                assert await read(messages, 5) == expected

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_script_leaves_the_unconfirmed_backlog_of_a_restarting_service_alone(fleet):
    async with fleet.running("r") as node:
        async with program(node, "service.py", 1):
            await publish(fleet, SENT[:3])
            await trio.sleep(1)
        async with program(node, "script.py", 2, keep_seat=False) as script:
            await publish(fleet, SENT[3:])
            assert await read(script, 5) == SENT[3:]
            async with program(node, "service.py", 3) as service:
                assert await read(service, 5) == SENT
            assert await read(script, 5) == []
        assert not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_a_backlog_whose_service_stays_away_does_not_clog_the_lane_of_a_reader_without_a_seat(fleet):
    async with fleet.running("r") as node:
        async with program(node, "service.py", 1):
            await publish(fleet, SENT)
            await trio.sleep(1)
        async with program(node, "display.py", 2, keep_seat=False) as display:
            assert await read(display, 50) == []
            assert await read(display, 20) == SENT


@pytest.mark.parametrize(("pause_s", "repeats"), [(20, True), (70, False)])
def test_an_overlapping_deploy_repeats_only_within_a_minute_of_the_last(tmp_path, pause_s, repeats):
    async def story(fleet):
        async with AsyncExitStack() as first:
            await first.enter_async_context(program(fleet.hub, "app.py", 1))
            async with program(fleet.hub, "app.py", 2) as second:
                await first.aclose()
                await publish(fleet, SENT)
                assert await read(second, pause_s) == SENT
                async with program(fleet.hub, "app.py", 3) as third:
                    assert await read(third, 5) == (SENT if repeats else [])

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_after_a_reboot_the_gap_of_a_copied_seat_is_only_for_its_own_command(fleet):
    async with fleet.running("r") as node, program(node, "fast.py", 1) as fast, program(node, "main.py", "2 x a old"):
        await publish(fleet, SENT)
        await read(fast, 1)
    async with fleet.running("r") as node:
        for process, expected in ("3 x a new", SENT), ("4 x a new", []), ("5 x a old", [Lagged(len(SENT))]):
            async with program(node, "main.py", process) as messages:
                assert await read(messages, 70) == expected


@in_a_fleet
async def test_keep_seat_is_refused_where_there_is_no_seat(fleet):
    for options in {"durable": "a"}, {"last": True}, {"since_s": 1}, {"group": "g"}, {"public": True}:
        for call in fleet.hub.subscribe, fleet.hub.on_message:
            with pytest.raises(ValueError, match="keep_seat"):
                call("a.b", keep_seat=False, **options)
    with pytest.raises(TypeError, match="keep_seat"):
        fleet.hub.on_message("a.b", keep_seat="no")
    with pytest.raises(ValueError, match="keep_seat"):
        (await fleet.hub.join("a.b")).subscribe(keep_seat=True, group="g")


async def test_a_node_without_a_disk_builds_no_stored_seats_when_subscriptions_open_and_close(autojump_clock):
    async with open_nodes(1) as (node,):
        with patch("dep2p.protocols.delivery.seats.disk.StoredSeat") as stored:
            async with node.subscribe("a") as first, node.subscribe("a", keep_seat=False):
                await node.publish_reliably("a", b"x")
                assert (await anext(first)).body == b"x"
    stored.assert_not_called()
