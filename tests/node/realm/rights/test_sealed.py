"""Sealed payloads reach their audience, and are nowhere else: not at a forwarder, in a store, an outbox or a trace."""

import base64
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Literal

import pytest
import trio
from trio.testing import MockClock

from dep2p import (
    AccessDeniedError,
    ConfigError,
    DeliveryFailedError,
    InviteTerms,
    MemberTerms,
    Node,
    Notification,
    PushedMessage,
    Realm,
    SealedContentError,
    SealedNames,
    Timing,
    TopicMessage,
)
from dep2p.config.loader import load_config
from dep2p.protocols.queues.attributes import CAPTURED_HEADER
from dep2p.protocols.queues.operations.offsets import FindOffsets, ReadColumns
from dep2p.protocols.queues.operations.schedules import SetSchedule
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from dep2p.protocols.rights.seal_mark import MARK
from dep2p.testing import MemoryNetwork, open_nodes
from dep2p.testing.memory import MemoryStream
from tests.node.realm.rights.certificates import bodies

SEALED = SealedNames(topics=["hr=member"], messages=["hr=member"], queues=["hr=member"])
SECRET, PLAIN = b"the salary of Ann is 4200", b"the canteen serves soup today"


@asynccontextmanager
async def admin_and(*roles: Role, network: MemoryNetwork | None = None) -> AsyncGenerator[list[Node]]:
    async with open_nodes(1 + len(roles), sealed=SEALED, network=network) as nodes:
        governance = nodes[0].governance()
        await governance.rotate()
        for node, role in zip(nodes[1:], roles, strict=True):
            await governance.admit(node.peer_id, MemberTerms(role=role))
        await trio.sleep(10)
        yield nodes


def notes_of(node: Node, name: str) -> list[bytes]:
    taken: list[bytes] = []

    @node.on_notify(name)
    async def _(note: Notification) -> None:
        taken.append(note.body)

    return taken


async def test_a_forwarder_outside_the_audience_carries_what_it_cannot_read(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard, take, network = bytearray(), MemoryStream.take, MemoryNetwork()

    def eavesdrop(stream: MemoryStream, data: bytes) -> None:
        heard.extend(data)  # as a member sees it: inside the encryption of the connection
        take(stream, data)

    monkeypatch.setattr(MemoryStream, "take", eavesdrop)
    async with admin_and(Role.READER, Role.MEMBER, network=network) as (ann, eve, bob):
        network.partition(ann.peer_id, bob.peer_id)
        validated: list[TopicMessage] = []
        (await bob.join("hr")).add_validator(validated.append)
        async with eve.subscribe("*") as between, bob.subscribe("hr") as far, ann.subscribe("hr") as own:
            await trio.sleep(5)
            await ann.publish("hr", SECRET)
            await ann.publish("canteen", PLAIN)
            assert [await bodies(each) for each in (own, between, far)] == [[SECRET], [PLAIN], [SECRET]]
            published = await (await ann.join("hr")).publish(SECRET, reliable=True, critical_peers=[eve.peer_id])
            with pytest.raises(DeliveryFailedError, match="sealed for the role member"):
                await published.wait()
        assert validated[0].body == SECRET
        with pytest.raises(AccessDeniedError, match="publish:canteen"):
            await eve.publish("canteen", PLAIN)
        with pytest.raises(SealedContentError):
            await eve.send(ann.peer_id, "hr", SECRET, reliable=True)
    assert PLAIN in heard and SECRET not in heard


async def test_a_removed_member_opens_nothing_later_and_the_others_open_all(autojump_clock: MockClock) -> None:
    async with admin_and(Role.MEMBER, Role.MEMBER) as (ann, bob, mallory):
        before = bob.membership().sealer.outgoing("queue", "hr", SECRET)
        await ann.governance().remove(mallory.peer_id)
        await trio.sleep(1)
        after = bob.membership().sealer.outgoing("queue", "hr", SECRET)
        for node, sealed in ((ann, before), (ann, after), (mallory, before)):
            assert node.membership().sealer.open("queue", "hr", sealed) == SECRET
        with pytest.raises(SealedContentError):
            mallory.membership().sealer.open("queue", "hr", after)


async def test_messages_that_overtake_their_key_arrive_in_order(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_key(_key_id: bytes, _role: Role) -> None:
        return None

    async with open_nodes(2, sealed=SEALED) as (ann, bob), bob.subscribe("hr") as hr:
        notes, sent = notes_of(bob, "hr"), [b"1", b"2", b"3"]
        await trio.sleep(5)
        with monkeypatch.context() as late:
            late.setattr(bob.membership(), "opening_key", no_key)
            for body in sent:
                await ann.publish("hr", body)
                await ann.send(bob.peer_id, "hr", body, reliable=True)
            assert await bodies(hr, 1) == notes == []
        bob.membership().rights.changed()
        assert await bodies(hr, 1) == notes == sent


async def test_a_payload_that_imitates_the_mark_arrives_unchanged(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, bob), bob.subscribe("x") as topic:
        notes, queues = notes_of(bob, "x"), ann.queues.at(bob.peer_id)
        await trio.sleep(5)
        await (await queues.create("x")).publish(MARK)
        await ann.publish("x", MARK)
        await ann.send(bob.peer_id, "x", MARK, reliable=True)
        assert await bodies(topic) == notes == [each.body for each in await queues.peek("x")] == [MARK]


async def test_a_result_is_sealed_like_a_body(autojump_clock: MockClock) -> None:
    async def handle(_message: PushedMessage) -> bytes:
        return SECRET

    async with admin_and(Role.QUEUE_HOST) as (ann, host):
        hr = await ann.queues.at(host.peer_id).create("hr")
        async with hr.consumer("workers", handle), hr.submit_many([PLAIN]) as batch:
            assert [job.result() async for job in batch] == [SECRET]
            engine = host.queues.ownership.engine
            (rows,) = (each for queue in engine.registry.queues.values() for each in queue.batches.rows_ids())
            (stored,) = engine.store.scan_dead_letters(rows, 0, items_max=2)
            assert stored.body and SECRET not in stored.body


async def test_the_error_of_a_sealed_job_does_not_quote_it_to_the_broker(autojump_clock: MockClock) -> None:
    async def handle(text: Literal["1", "one"]) -> None:
        int(text.replace("one", SECRET.decode()))

    async with admin_and(Role.QUEUE_HOST) as (ann, host):
        hr = await ann.queues.at(host.peer_id).create("hr", {"max_attempts": 1})
        async with hr.consumer("workers", handle), hr.submit_many(["one", SECRET.decode()]) as batch:
            reasons = sorted([job.exception().reason async for job in batch])
        assert [each.partition(" (the job is sealed")[0] for each in reasons] == ["ValueError", "its body is invalid"]


@pytest.mark.parametrize("distributed", [False, True])
async def test_every_way_into_a_queue_seals_and_every_way_out_opens(
    autojump_clock: MockClock, distributed: bool
) -> None:
    async with admin_and(Role.QUEUE_HOST, Role.QUEUE_HOST) as (ann, host, other):
        queues = ann.queues.at(host.peer_id)
        hr = await queues.create("hr", {"partitions": 2}, nodes=[host.peer_id, other.peer_id] if distributed else [])
        for channel in ("loop", "calls", "push"):
            await queues.create_channel("hr", channel)
        await hr.publish(SECRET)
        async with hr.producer(order="strict") as producer:
            await producer.publish(SECRET, key="k")
        batch = [WireMessage(b"", SECRET)]
        await queues.publish_sequenced("hr", batch, (b"p" * 16, 1), (await queues.destinations("hr", batch))[0])
        assert [SECRET in each.body for each in await host.queues.of().peek("hr")] == [False] * 3
        got = [each.body for each in await queues.peek("hr")]
        async with hr.consume("loop", count=3) as messages:
            async for message in messages:
                got.append(message.body)
                await message.reject()
        for _ in range(3):
            got += [each.body for each in await hr.simple_consumer("calls").receive(1, wait_s=5)]

        async def handle(pushed: PushedMessage) -> None:
            got.append(pushed.body)

        async with hr.consumer("push", handle):
            await trio.sleep(10)
        got += [each.body for each in await queues.dead_letters("hr", "loop")]
        got.append((await queues.set_schedule("hr", "yearly", Timing(cron="0 0 1 1 *"), SECRET)).body)
        got += [each.body for each in await queues.schedules("hr")]
        assert got == [SECRET] * 17
        assert SECRET not in (await host.queues.of().schedules("hr"))[0].body
        own = ann.queues.of()  # a controller that has the keys must not seal a run a second time
        await own.create("hr", nodes=["self"])
        await own.set_schedule("hr", "often", Timing(every_s=2), SECRET)
        await trio.sleep(5)
        assert {each.body for each in await own.peek("hr")} == {SECRET}


async def test_a_broker_refuses_plain_payloads_and_a_consumer_outlives_those_it_cannot_open(
    autojump_clock: MockClock,
) -> None:
    async with admin_and(Role.QUEUE_HOST) as (ann, host):
        queues, at_host = ann.services().queues.service().at(host.peer_id), host.queues.of()
        hr = await queues.create("hr")
        with pytest.raises(AccessDeniedError, match="only sealed"):
            await queues.publish_to_broker("hr", [WireMessage(b"", SECRET)], None)
        exported = ann.membership().sealer.outgoing("queue", "hr", SECRET)
        await at_host.publish_many("hr", [exported[:-1], MARK + bytes(80), exported])
        got: list[bytes] = []
        with trio.move_on_after(60):
            async with hr.consume("work") as messages:
                async for message in messages:
                    got.append(message.body)
                    await message.finish()
        assert got == [SECRET]
        damaged, keyless = await queues.dead_letters("hr", "work")
        assert "damaged" in damaged.reasons[0] and "lacks" in keyless.reasons[0] and keyless.attempts > 1


@pytest.mark.real
async def test_no_file_of_sender_or_queue_host_has_a_sealed_payload(tmp_path: Path) -> None:
    async with Node.open(
        Realm.generate("team"), data_dir=tmp_path / "ann", trace_dir=tmp_path / "traces", sealed=SEALED
    ) as ann:
        invite = await ann.governance().invite(InviteTerms(member=MemberTerms(role=Role.QUEUE_HOST)))
        async with Node.open(Realm.from_invite(invite).realm, data_dir=tmp_path / "host") as host:
            await host.connect(ann.listen_addrs()[0])
            for name, body in (("hr", SECRET), ("canteen", PLAIN)):
                await (await ann.queues.at(host.peer_id).create(name)).publish_many([body] * 100)
                await ann.send(host.peer_id, name, body, reliable=True)  # without a handler it stays in the outbox
            assert SECRET not in (await host.queues.of().peek("hr"))[0].body
    assert folders_with(tmp_path, PLAIN) == {"ann", "host"}
    assert folders_with(tmp_path, SECRET) == set()


def folders_with(root: Path, payload: bytes) -> set[str]:
    forms = (payload, payload.hex().encode(), base64.b64encode(payload)[:-4])
    files = [path for path in root.rglob("*") if path.is_file()]
    return {path.relative_to(root).parts[0] for path in files if any(form in path.read_bytes() for form in forms)}


def test_nsq_clients_and_sealed_queues_do_not_share_a_node() -> None:
    with pytest.raises(ConfigError, match="would not be sealed"):
        load_config(flags={"sealed.queues": ["hr"], "nsq.realm": "team", "nsq.listen": "127.0.0.1:4150"})


async def test_a_distributed_queue_is_decrypted_by_its_reader_and_never_by_its_controller(
    autojump_clock: MockClock,
) -> None:
    async with admin_and(Role.QUEUE_HOST) as (ann, host):
        await ann.governance().admit(
            host.peer_id,
            MemberTerms(
                role=Role.QUEUE_HOST, rights=RightSet.parse(["queue-host", "queue-consume:>", "queue-publish:>"])
            ),
        )
        await trio.sleep(10)
        own, keyless = ann.queues.of(), host.queues.at(ann.peer_id)
        await own.create("copied", nodes=["self"])
        captured = ann.membership().sealer.outgoing("topic", "hr", SECRET)
        await keyless.publish("copied", captured, key="hr", headers={CAPTURED_HEADER: b""})
        read = ReadColumns(queue="copied", until=(await own.ask(FindOffsets(queue="copied", items_max=1))).until)
        pages = [await each.ask(read) for each in (own, keyless)]
        assert (await keyless.peek("copied"))[0].body == captured
        assert [(each.bodies, each.sealed) for each in pages] == [(SECRET, ()), (captured, (0,))]


async def test_a_broker_refuses_a_plain_payload_behind_a_sealed_one_and_in_a_schedule(
    autojump_clock: MockClock,
) -> None:
    async with admin_and(Role.QUEUE_HOST) as (ann, host):
        queues = ann.services().queues.service().at(host.peer_id)
        await queues.create("hr")
        batch = [WireMessage(b"", each) for each in (ann.membership().sealer.outgoing("queue", "hr", SECRET), SECRET)]
        with pytest.raises(AccessDeniedError, match="only sealed"):
            await queues.publish_to_broker("hr", batch, None)
        with pytest.raises(AccessDeniedError, match="only sealed"):
            await queues.ask_broker(SetSchedule(queue="hr", schedule="often", timing=Timing(every_s=2), body=SECRET))
