"""Captures and their readers check every message's signature and right, not only those of a page's first."""

import pytest
import trio

from dep2p import AccessDeniedError, NotCapturedError, QueueAccessError
from dep2p.node.history.capture.envelope import attributes_of, envelope_in, message_of
from dep2p.protocols.queues.message import NewMessage
from tests.node.history.capture.capture_setup import all_of, fleet
from tests.node.history.capture.repair_setup import add_copy, stored
from tests.node.history.capture.rights_setup import read_bodies
from tests.node.realm.rights.certificates import certify

INSUFFICIENT = ["subscribe,queue-host:other", "subscribe:sensors.a,queue-host"]


async def publish_to(device, names):
    for name in names:
        await device.publish(f"sensors.{name}", name.encode())
        await trio.sleep(0.1)


@pytest.mark.parametrize("start", [{"since_s": 60}, {"last": True}, {"durable": "x"}], ids=str)
async def test_a_reader_leaves_out_each_message_that_its_author_may_not_publish(autojump_clock, start):
    async with fleet() as (_, device, reader):
        await publish_to(device, "abcd")
        certify(device, "publish:sensors.a,publish:sensors.b,publish:sensors.d", at=[reader])
        assert await read_bodies(reader, **start) == [b"a", b"b", b"d"]


async def test_a_new_copy_leaves_out_each_message_that_its_author_may_not_publish(autojump_clock):
    async with fleet() as (_, device, second):
        await publish_to(device, "abc")
        certify(device, "publish:sensors.a,publish:sensors.c", at=[second])
        await add_copy(second)
        assert await stored(second) == [b"a", b"c"]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_forgery_behind_true_messages_is_neither_read_nor_copied(autojump_clock, monkeypatch, is_batch):
    monkeypatch.setattr("dep2p.node.history.capture.envelope._CHECKED_TOGETHER", 3)
    async with fleet() as (keeper, device, reader):
        for name in "abcd":
            await (device.publish_reliably(f"sensors.{name}", name.encode()) if is_batch else publish_to(device, name))
        await trio.sleep(1)
        engine, realm_id = keeper.queue_store.engine, keeper.membership().realm_id
        *_, row = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=4)
        forged = message_of(envelope_in(row.attributes), b"forged")
        assert bool(forged.proof) == is_batch
        forged.topic, forged.seqno = "sensors.e", (int.from_bytes(forged.seqno) + 1).to_bytes(8)
        await engine.publish(realm_id, "readings", [NewMessage(b"forged", attributes_of(forged))])
        true = [b"a", b"b", b"c", b"d"]
        assert await read_bodies(reader, since_s=60) == await read_bodies(reader, last=True) == true
        await add_copy(reader)
        assert await stored(reader) == true


@pytest.mark.parametrize("rights", INSUFFICIENT)
async def test_a_node_creates_no_capture_beyond_its_rights(autojump_clock, rights):
    async with fleet(1, 0) as (node,):
        certify(node, rights, at=[node])
        with pytest.raises(AccessDeniedError):
            await add_copy(node)


@pytest.mark.parametrize("rights", ["subscribe", "subscribe:sensors.a,queue-host"])
async def test_nobody_relies_on_the_captures_of_members_without_the_rights(autojump_clock, rights):
    async with fleet(3, 2) as (*keepers, device):
        for each in keepers:
            certify(each, rights, at=[device])
        with pytest.raises(NotCapturedError):
            await read_bodies(device, since_s=60)


async def test_a_member_that_may_only_read_gets_no_copy(autojump_clock):
    async with fleet() as (keeper, device, second):
        await publish_to(device, "a")
        certify(second, "subscribe", at=[keeper])
        await add_copy(second)
        assert await stored(second) == []


async def test_a_node_without_the_right_reads_no_history_although_the_capture_would_serve_it(autojump_clock):
    async with fleet(2) as (_, reader):
        certify(reader, "publish", at=[reader])
        with pytest.raises(AccessDeniedError):
            await read_bodies(reader, since_s=60)


async def test_a_reader_that_loses_its_right_ends_with_that_reason(autojump_clock):
    async with fleet(2) as nodes, nodes[1].subscribe("sensors.>", durable="x") as messages:
        certify(nodes[1], "publish", at=nodes)
        with pytest.raises(AccessDeniedError):
            await all_of(messages, 120)


async def test_each_capture_of_a_member_has_its_own_access_list(autojump_clock):
    async with fleet(2) as (keeper, reader):
        await keeper.queues.of().create("salaries", {"capture": "staff.>"}, access={"consume": "owner"})
        await publish_to(keeper, "a")
        await trio.sleep(5)
        assert await read_bodies(reader, last=True) == [b"a"]
        with pytest.raises(QueueAccessError, match="does not let"):
            async with reader.subscribe("staff.>", last=True):
                pass
