"""Each member on a reliable message's way checks the rights itself, for every message of a batch."""

from unittest.mock import patch

import pytest
import trio

from dep2p import (
    AccessDeniedError,
    DeliveryFailedError,
    Lagged,
    MemberTerms,
    NoPeersSubscribedError,
    RightSet,
)
from dep2p.node.delivery.forwarding.packing import sign_parcel
from dep2p.protocols.delivery.mesh import MeshAddress, MeshParcel
from dep2p.protocols.delivery.records import TopicRecord
from dep2p.testing import open_nodes
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, publish_as_batch, read
from tests.node.history.capture.repair_setup import cut_off
from tests.node.realm.rights.certificates import certify


async def bodies_of(messages):
    return [each for each in await read(messages, 10) if not isinstance(each, Lagged)]


async def test_each_topic_of_a_batch_needs_its_right(autojump_clock):
    async with open_nodes(2) as (reader, author), reader.subscribe("a.>") as messages:
        await trio.sleep(5)
        certify(author, "publish:a.0", at=[reader])
        for number in range(6):
            await author.publish_reliably(f"a.{number % 3}", b"%d" % number)
        assert await bodies_of(messages) == [b"0", b"3"]


async def test_a_right_that_is_lost_during_a_validation_stops_the_rest_of_the_batch(autojump_clock):
    async def validate(message):
        await trio.sleep(0.1)
        if message.body == b"2":
            certify(author, "observe", at=[reader])
        return True

    async with open_nodes(2) as (reader, author), reader.subscribe("a.>") as messages:
        await trio.sleep(5)
        (await reader.join("a.1")).add_validator(validate)
        for number, topic in enumerate(["a.0", "a.1", "a.1", "a.0"]):
            await author.publish_reliably(topic, b"%d" % number, [reader.peer_id])
        assert not {b"2", b"3"} & set(found := await bodies_of(messages)) and b"0" in found


async def test_a_right_that_is_lost_while_the_handler_is_busy_stops_the_message(autojump_clock):
    handled = []
    async with open_nodes(3) as (worker, first, second):

        @worker.on_notify("job", concurrency=1)
        async def work(message):
            handled.append(message.body)
            await trio.sleep(2)
            certify(second, "observe", at=[worker])

        await first.delivery().send(worker.peer_id, "job", b"first")
        await trio.sleep(1)
        with pytest.raises(DeliveryFailedError, match="right"):
            await (await second.delivery().send(worker.peer_id, "job", b"second")).wait()
        assert handled == [b"first"]


async def test_each_critical_peer_needs_the_right_to_read(autojump_clock):
    async with open_nodes(3) as (author, *readers):
        for denied in readers:
            for each in readers:
                certify(each, "observe" if each is denied else "subscribe", at=[author])
            with pytest.raises(AccessDeniedError, match=denied.peer_id):
                await author.publish_reliably("a", b"", [each.peer_id for each in readers])


@pytest.mark.parametrize("rights", ["subscribe:a.other", "removed"])
async def test_no_copy_is_addressed_to_readers_without_the_right(autojump_clock, rights):
    async with open_nodes(3) as (author, *readers), readers[0].subscribe("a.>"), readers[1].subscribe("a.>"):
        await trio.sleep(5)
        assert len((await author.publish_reliably("a.b", b"")).receipts) == 2
        for each in readers:
            certify(each, rights, at=[author])
        with pytest.raises(NoPeersSubscribedError):
            await author.publish_reliably("a.b", b"")


async def test_an_author_reports_gaps_only_in_its_own_topics(autojump_clock):
    async with open_nodes(2) as (reader, author), reader.subscribe("a.>") as messages:
        certify(author, "publish:a.own", at=[reader])
        receiver = reader.delivery().topics.receiver
        receiver.report_gaps(author.peer_id, {"a.x": 10, "a.y": 100}, 1)
        receiver.report_gaps(author.peer_id, {"a.x": 10, "a.own": 1, "a.y": 100}, 2)
        assert await read(messages, 5) == [Lagged(1)]
        certify(author, "publish", at=[reader])
        receiver.report_gaps(author.peer_id, {"a.x": 10, "a.y": 100}, 1)
        assert await read(messages, 5) == [Lagged(110)]


async def held_after_a_visit(fleet, narrowed, rights):
    """Return what the hub holds of a parcel with two topics, if only the hub knows of a member's narrow rights."""
    await fleet.leave_subscribed("reader", "a.>")
    async with fleet.running("author") as author:
        await author.publish_reliably("a.0", b"", ttl_s=WEEK_S)
        await trio.sleep(20)
        counts = [len(fleet.hub.delivery().outbox())]
        certify(fleet.identities[narrowed], rights, at=[fleet.hub])
        await publish_as_batch(author, [b"0", b"1", b"2"])
        await trio.sleep(20)
        return [*counts, len(fleet.hub.delivery().outbox())]


@pytest.mark.parametrize("allowed", ["a.0 a.1", "a.0 a.2"])  # the holder checks the topics in any order
@pytest.mark.parametrize(("narrowed", "kind"), [("author", "publish"), ("reader", "subscribe")])
def test_a_holder_stores_no_parcel_with_a_topic_that_its_author_or_reader_may_not_use(
    tmp_path, narrowed, kind, allowed
):
    @in_a_fleet
    async def run(fleet):
        assert await held_after_a_visit(fleet, narrowed, ",".join(f"{kind}:{each}" for each in allowed.split())) == [
            1,
            1,
        ]

    run(tmp_path)


@pytest.mark.parametrize(
    ("narrowed", "rights", "passed"),
    [("author", "publish", 2), ("author", "publish:a", 0), ("readers", "subscribe:a", 0)],
)
async def test_the_mesh_passes_a_parcel_on_only_within_the_rights_to_all_its_topics(
    autojump_clock, narrowed, rights, passed
):
    async with open_nodes(4) as nodes:
        author, relay, *readers = nodes
        for each in nodes:
            (await each.join("a")).subscribe()
        await trio.sleep(5)
        for each in readers:
            certify(each, "observe", at=[author])
        for each in [author] if narrowed == "author" else readers:
            certify(each, rights, at=[relay])
        records = [TopicRecord(topic, bytes(8), b"", b"data", run=bytes(8)) for topic in "ab"]
        parcel = MeshParcel([MeshAddress(bytes(6), 1, 1, 0)], records, [0, 0], [60, 60])
        assert author.delivery().topics._mesh.publish(sign_parcel(author.delivery().log, parcel), records)
        await trio.sleep(1)
        assert relay.delivery().counters().get("mesh_parcels_sent", 0) == passed


@in_a_fleet
async def test_a_stored_message_is_not_replayed_after_its_author_has_lost_the_right(fleet):
    await fleet.leave_subscribed("reader", "a.b")
    async with fleet.running("author") as author:
        await author.publish_reliably("a.b", b"open the door")
        async with fleet.running("reader") as reader:
            await trio.sleep(5)
            certify(author, "publish:other", at=[reader])
            async with reader.subscribe("a.b") as messages:
                assert await bodies_of(messages) == []


async def test_each_waiting_message_fails_if_its_reader_has_lost_the_right(autojump_clock):
    async with open_nodes(2) as (author, reader), reader.subscribe("*") as messages:
        await trio.sleep(5)
        await cut_off(author.host.network, author, [reader])
        receipts = [
            (await author.publish_reliably(each, each.encode(), [reader.peer_id])).receipts[0] for each in "abc"
        ]
        certify(reader, "subscribe:b", at=[author])
        author.host.network.heal()
        assert [each for each in await read(messages) if isinstance(each, bytes)] == [b"b"]
        assert [each.state for each in receipts] == ["failed", "acknowledged", "failed"]


@pytest.mark.parametrize(
    ("rights", "filters"),
    [("subscribe,queue-host", "abc"), ("subscribe", "ab"), ("subscribe:a,queue-host", "a"), ("subscribe:b", "b")],
)
async def test_a_members_declared_readers_count_only_within_its_certificate(autojump_clock, rights, filters):
    async with open_nodes(2) as (admin, member), member.subscribe("a"), member.subscribe("b"):
        await admin.governance().rotate()
        await member.queues.of().create("history", {"capture": "c"})
        await trio.sleep(5)
        await admin.publish_reliably("c", b"")
        await trio.sleep(5)
        admin.host.network.partition(admin.peer_id, member.peer_id)
        await admin.governance().admit(member.peer_id, MemberTerms(rights=RightSet.parse(rights)))
        await trio.sleep(2)
        listing = admin.delivery().topics.readers.known.directory.get(member.peer_id)
        assert {each.filter for each in listing.rows} == set(filters)


@in_a_fleet
async def test_an_author_finds_the_one_holder_that_may_read_its_message(fleet):
    await fleet.leave_subscribed("reader", "a")
    async with fleet.running("other") as other, fleet.running("author") as author:
        certify(fleet.hub, "subscribe:b", at=[author])
        await author.publish_reliably("a", b"", ttl_s=WEEK_S)
        await trio.sleep(60)
        assert [bool(each.delivery().counters().get("parcels_stored")) for each in (fleet.hub, other)] == [False, True]


@pytest.mark.parametrize(("removed", "group"), [("reader", None), ("author", "workers")])
async def test_a_removal_fails_a_waiting_message_at_once(autojump_clock, removed, group):
    async with open_nodes(2) as (author, reader), reader.subscribe("a", group=group):
        await trio.sleep(5)
        (receipt,) = (await author.publish_reliably("a", b"")).receipts
        await trio.sleep(1)
        author.host.network.partition(author.peer_id, reader.peer_id)
        certify(reader if removed == "reader" else author, "removed", at=[author])
        await trio.sleep(0.1)
        assert receipt.state == "failed"


async def test_a_removed_member_is_reported_as_gone_and_its_later_readers_are_ignored(autojump_clock):
    async with open_nodes(2) as (author, reader), reader.subscribe("before"):
        await trio.sleep(5)
        await author.publish_reliably("before", b"")
        await trio.sleep(5)
        known = author.delivery().topics.readers.known
        with patch.object(author.membership(), "is_removed", reader.peer_id.__eq__):  # its connection stays
            async with reader.subscribe("later"):
                await trio.sleep(5)
                assert "later" not in [each.filter for each in known.directory.get(reader.peer_id).table.rows]
                assert known.is_gone(reader.peer_id)
