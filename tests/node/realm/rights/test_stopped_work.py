"""Work that an admin's step or an expired certificate has stopped is reported, and goes on after the remedy."""

import re
import shlex
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import pytest
import trio

from dep2p import (
    AccessDeniedError,
    Identity,
    InviteTerms,
    MemberTerms,
    Node,
    NotCapturedError,
    NotMemberError,
    Realm,
    RightSet,
    Role,
    Timing,
)
from dep2p.base.seams import time
from dep2p.client import Client
from dep2p.node.history.capture.sources import PATIENCE_S
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of, take
from tests.node.history.capture.repair_setup import cut_off
from tests.node.pubsub.nodes import until


@asynccontextmanager
async def admin_and(*names, folder=None, is_open=False, is_leaf=False):
    """Yield a network, an admin and members of those names: clients with a folder, and otherwise nodes."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:

        async def start(host, realm):
            if folder is None:
                opening = Node.open(
                    realm, host=host, identity=host.identity, leaf=is_leaf and host is not first, outbox="memory"
                )
            else:
                opening = Client.embedded(realm, host=host, identity=host.identity, data_dir=folder / host.peer_id)
            return await stack.enter_async_context(opening)

        first = network.host()
        governed = Realm.governed("team", admin=first.peer_id, authority=Identity.generate())
        members = [await start(first, Realm.generate("team") if is_open else governed)]
        for name in names:
            terms = InviteTerms(member=MemberTerms(name=name), is_leaf=is_leaf)
            invite = Realm.from_invite(await members[0].governance().invite(terms))
            members.append(await start(network.host(), invite.realm.with_bootstrap(invite.addrs)))
        await trio.sleep(10)
        yield network, *members


async def findings(client):
    await trio.sleep(10)
    return (await client.admin.monitor()).attention


def with_rights(text):
    return MemberTerms(rights=RightSet.parse(text))


# Captures and schedules


@pytest.mark.parametrize(("role", "lacking"), [(Role.QUEUE_HOST, "subscribe:sensors.>"), (Role.READER, "queue-host")])
@pytest.mark.parametrize("remedy", ["admit", "rm"])
async def test_a_capture_without_its_rights_is_reported_until_the_remedy(
    autojump_clock, tmp_path, role, lacking, remedy
):
    async with admin_and("store", folder=tmp_path) as (_, desk, store):
        queues = store.queues.of("team")
        await queues.create("readings", {"capture": "sensors.>"})
        assert not await findings(store)
        await desk.governance().admit("store", MemberTerms(role=role))
        (finding,) = await findings(store)
        assert "readings" in finding.text and finding.text.endswith(f"lacks {lacking}")
        if remedy == "rm":
            await queues.delete("readings")
        else:
            _, _, _, peer, *_, rights = shlex.split(re.search(r"`(.*?)`", finding.todo)[1])
            assert "observe" in rights
            await desk.governance().admit(peer, with_rights(rights))
        assert not await findings(store)
        if remedy == "admit":
            await (await desk.publish_reliably("sensors.hall", b"21")).wait()
            assert (await queues.info("readings")).kept == 1


@pytest.mark.parametrize("remedy", ["set", "rm"])
async def test_a_replaced_members_schedule_is_reported_until_the_remedy(autojump_clock, tmp_path, remedy):
    async with admin_and("laptop", folder=tmp_path) as (_, server, laptop):
        queues, nightly = server.queues.of("team"), Timing(every_s=86_400)
        await queues.create("jobs")
        await laptop.queues.at(await server.peer_id()).set_schedule("jobs", "bill", nightly, b"go")
        assert not await findings(server)
        await server.governance().invite(InviteTerms(replaces="laptop"))
        assert "removed" in (await queues.schedules("jobs"))[0].problem
        (finding,) = [each for each in await findings(server) if each.kind == "problem"]
        assert "schedule rm jobs bill --realm team" in finding.todo
        if remedy == "set":
            assert not (await queues.set_schedule("jobs", "bill", nightly, b"go")).problem
        else:
            await queues.delete_schedule("jobs", "bill")
        assert not [each for each in await findings(server) if each.kind == "problem"]


# Strict producers

KINDS = pytest.mark.parametrize("kind", ["node", "client"])


async def peer_of(member):
    return member.peer_id if isinstance(member, Node) else await member.peer_id()


def producer_warnings(caplog):
    return [each.getMessage() for each in caplog.records if "is refused, and keeps trying" in each.getMessage()]


@KINDS
@pytest.mark.parametrize(("missing", "said"), [("right", "queue-publish:orders"), ("queue", "orders"), ("link", None)])
async def test_a_strict_producer_waits_for_what_is_missing_and_warns_once(
    autojump_clock, tmp_path, caplog, kind, missing, said
):
    async with admin_and("till", folder=tmp_path if kind == "client" else None) as (network, server, till):
        queues, broker = server.queues.of("team"), await peer_of(server)
        if missing != "queue":
            await queues.create("orders")
        if missing == "right":
            await server.governance().admit("till", with_rights("queue-publish:invoices"))
        if missing == "link":
            network.partition(broker, await peer_of(till))
        async with till.queues.at(broker).producer("orders", order="strict") as producer:
            pending = await producer.send(b"paid", key="7")
            await trio.sleep(5)
            assert not producer_warnings(caplog)
            await trio.sleep(120)
            network.heal()
            await queues.create("orders")
            await server.governance().admit("till", with_rights("queue-publish:orders"))
            await pending.wait()
        assert len(await queues.peek("orders")) == 1
        assert [said in each for each in producer_warnings(caplog)] == ([True] if said else [])


async def test_a_strict_producer_times_each_refusal_by_itself(autojump_clock, caplog):
    async with admin_and("broker") as (_, till, broker):
        async with (
            trio.open_nursery() as block,
            till.queues.at(broker.peer_id).producer("orders", order="strict") as producer,
        ):
            pending = await producer.send(b"created", key="7")
            await trio.sleep(3)
            await broker.queues.of().create("orders")
            await pending.wait()
            await trio.sleep(60)
            await till.governance().remove("broker")
            await producer.send(b"paid", key="7")
            await trio.sleep(5)
            assert not producer_warnings(caplog)
            await trio.sleep(120)
            assert len(producer_warnings(caplog)) == 1
            block.cancel_scope.cancel()  # the last send can never be stored
            await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("kind", ["node", "client", "leaf", "open realm"])
@pytest.mark.parametrize("has_published", [False, True])
async def test_a_strict_producer_raises_when_its_member_is_removed(autojump_clock, tmp_path, kind, has_published):
    folder = tmp_path if kind == "client" else None
    async with admin_and("till", folder=folder, is_leaf=kind == "leaf", is_open=kind == "open realm") as members:
        _, server, till = members
        await server.queues.of("team").create("orders")
        async with till.queues.at(await peer_of(server)).producer("orders", order="strict") as producer:
            if has_published:
                await producer.publish(b"created", key="7")
            await server.governance().remove("till")
            with trio.fail_after(120), pytest.raises(NotMemberError, match="this node was removed"):
                await producer.publish(b"paid", key="7")


async def test_a_strict_producer_whose_broker_is_removed_waits_and_warns(autojump_clock, caplog):
    async with admin_and("broker") as (_, till, broker):
        await broker.queues.of().create("orders")
        async with till.queues.at(broker.peer_id).producer("orders", order="strict") as producer:
            await producer.publish(b"created", key="7")
            await till.governance().remove("broker")
            pending = await producer.send(b"paid", key="7")
            await trio.sleep(120)
            assert not pending.is_over and ["was removed" in each for each in producer_warnings(caplog)] == [True]
            producer.withdraw(pending)


# Expired certificates


@asynccontextmanager
async def expired_reader(monkeypatch, host, **start):
    """Yield an admin that has been away for weeks, and a subscription whose node's certificate has expired."""
    async with admin_and("store", "reader") as (network, admin, store, reader):
        await {"admin": admin, "store": store}[host].queues.of().create("readings", {"capture": "sensors.>"})
        await trio.sleep(5)
        async with reader.subscribe("sensors.>", **start) as messages:
            await admin.publish_reliably("sensors.a", b"before")
            assert await take(messages, 1) == [b"before"]
            await cut_off(network, admin, [store, reader])
            for node in (admin, store, reader):
                monkeypatch.setattr(node.membership().admission, "_wall_clock_s", lambda: time.time() + 15 * 86_400)
            await trio.sleep(30)
            await admin.publish_reliably("sensors.a", b"meanwhile", ttl_s=86_400)
            assert await all_of(messages, 600) == []
            assert reader.membership().rights.of(reader.peer_id) is None
            yield network, admin, reader, messages


@pytest.mark.parametrize("host", ["store", "admin"])
@pytest.mark.parametrize("start", [{"durable": "books"}, {"since_s": 60}], ids=str)
async def test_a_reader_of_history_outlasts_an_expired_certificate(autojump_clock, monkeypatch, host, start):
    async with expired_reader(monkeypatch, host, **start) as (network, admin, reader, messages):
        if host == "store":
            with pytest.raises(NotCapturedError, match="has expired"):
                async with reader.subscribe("sensors.>", last=True):
                    pass
        network.heal()
        await admin.governance().rotate()
        assert await all_of(messages, 300) == [b"meanwhile"]


async def test_a_renewed_reader_waits_for_a_capture_that_it_learns_of_later(autojump_clock, monkeypatch):
    async with expired_reader(monkeypatch, "store", since_s=60) as (network, admin, reader, messages):
        with monkeypatch.context() as late:
            late.setattr(reader.services().captures, "covering", lambda _topic: [])
            network.heal()
            await admin.governance().rotate()
            await until(lambda: reader.membership().rights.of(reader.peer_id) is not None, within_s=300)
            await trio.sleep(PATIENCE_S / 2)
        assert await all_of(messages, 300) == [b"meanwhile"]


@pytest.mark.parametrize("end", ["removal", "right", "capture"])
async def test_a_reader_that_waits_for_a_renewal_still_ends_for_another_reason(autojump_clock, monkeypatch, end):
    async with expired_reader(monkeypatch, "store", durable="books") as (network, admin, _, messages):
        if end == "removal":
            await admin.governance().remove("reader")
        else:
            await admin.governance().admit("reader" if end == "right" else "store", with_rights("publish"))
        network.heal()
        with pytest.raises(NotCapturedError if end == "capture" else AccessDeniedError):
            await all_of(messages, 600)


@pytest.mark.parametrize("start", [{"durable": "books"}, {"since_s": 60}], ids=str)
async def test_only_a_durable_reader_waits_for_a_capture_whose_certificate_has_expired(autojump_clock, caplog, start):
    network = MemoryNetwork()
    host, store_host = network.host(), network.host()
    realm = Realm.governed("team", admin=host.peer_id, authority=Identity.generate())
    async with Node.open(realm, host=host, identity=host.identity, outbox="memory") as admin:
        invite = Realm.from_invite(await admin.governance().invite(InviteTerms(member=MemberTerms(name="store"))))
        joined = invite.realm.with_bootstrap(invite.addrs)
        async with Node.open(joined, host=store_host, identity=store_host.identity, outbox="memory") as store:
            await trio.sleep(10)
            await store.queues.of().create("readings", {"capture": "sensors.>"})
            await trio.sleep(10)
            async with admin.subscribe("sensors.>", **start) as messages:
                await cut_off(network, store, [admin])
                await trio.sleep(120)
                admin.membership().admission._wall_clock_s = lambda: time.time() + 40 * 86_400
                with nullcontext() if "durable" in start else pytest.raises(NotCapturedError):
                    await all_of(messages, 600)
    warnings = [each for each in caplog.messages if f"the certificate of {store_host.peer_id} has expired" in each]
    assert len(warnings) == ("durable" in start)
