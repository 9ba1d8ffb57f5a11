"""A queue's name stays with the member that created the queue first, until that member gives it up."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from dep2p import Node
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.errors import QueueExistsError, QueueNotFoundError
from dep2p.node.queues.settings import QueueSettings
from dep2p.node.wiring.queue_names import _REVIEW_S
from dep2p.testing import open_nodes
from tests.node.queues.failover.nodes import MemoryStores, SharedMemory
from tests.node.queues.name_owners_setup import claim_regardless, create, host_for, shop
from tests.node.realm.rights.certificates import certify


@pytest.mark.parametrize("is_regardless", [False, True])
async def test_a_producer_waits_for_the_absent_owner_also_after_a_restart(autojump_clock, tmp_path, is_regardless):
    async with shop(tmp_path) as (members, hub, _, storage):
        if is_regardless:
            claim_regardless(storage)
        await create(storage)
        await members.stop("hub")
        await members.stop("producer")
        producer = await members.start("producer")
        assert await host_for(producer) == hub.peer_id
        receipt = await producer.queues.send("orders", b"order")
        hub = await members.start("hub")
        await receipt.wait()
        assert [len(await node.queues.of().peek("orders")) for node in (hub, storage)] == [1, 0]


async def test_each_member_has_its_own_queue_and_the_name_means_the_first_to_others(autojump_clock, tmp_path):
    async with shop(tmp_path) as (members, hub, producer, storage):
        await members.stop("hub")
        await create(storage)
        await members.stop("storage")
        storage, newcomer = await members.start("storage"), await members.start("newcomer")
        await trio.sleep(12)
        assert [await host_for(node) for node in (storage, producer, newcomer)] == [storage.peer_id, *[hub.peer_id] * 2]
        claims = {each.host: each.claim for each in await newcomer.queues.hosts()}
        assert claims == {hub.peer_id: "owner", storage.peer_id: "second"}
        assert attention_of(NodeCondition(hosted=storage.queue_store.hosted())) == ()


async def test_a_newcomer_does_not_choose_the_claimant_that_happens_to_be_up(autojump_clock, tmp_path):
    async with shop(tmp_path) as (members, _, _, storage):
        claim_regardless(storage)
        await create(storage)
        await members.stop("hub")
        with pytest.raises(QueueExistsError, match="which owns the name"):
            await host_for(await members.start("newcomer"))


async def test_an_owner_keeps_a_name_that_its_record_has_no_room_for(autojump_clock, tmp_path):
    async with shop(tmp_path) as (members, hub, producer, storage):
        for number in range(70):
            await hub.queues.of().create(f"a{number}")
        await trio.sleep(12)
        await create(storage)
        assert await host_for(await members.start("newcomer")) == hub.peer_id
        await members.stop("hub")
        assert await host_for(producer) == hub.peer_id


@pytest.mark.long_except("queue-host observe-delete", "queue-host queue-administer-leave")
@pytest.mark.parametrize("how", ["delete", "forget", "remove", "leave"])
@pytest.mark.parametrize("rights", ["queue-host observe", "queue-host queue-administer"])
async def test_a_name_is_handed_over(autojump_clock, tmp_path, how, rights):
    async with shop(tmp_path) as (members, hub, producer, storage):
        certify(storage, rights, at=[hub, producer, storage])
        await create(storage)
        if how == "delete":
            await hub.queues.of().delete("orders")
            await trio.sleep(3)
        elif how == "leave":
            await hub.leave_realm("shop")
        elif how == "remove":
            certify(hub, "removed", at=[producer, storage])
        await members.stop("hub")
        for node in (producer, storage) if how == "forget" else ():
            node.forget_member(hub.peer_id)
        await trio.sleep(20)
        assert await host_for(producer) == storage.peer_id


async def test_an_owner_can_delete_its_queue_and_create_it_again(autojump_clock, tmp_path):
    async with shop(tmp_path) as (_, hub, producer, storage):
        certify(storage, "queue-host observe", at=[hub, producer, storage])
        await create(storage)
        for _ in range(3):
            await hub.queues.of().delete("orders")
            await trio.sleep(2)
            with pytest.raises(QueueNotFoundError):
                await (await producer.queues.find("orders")).publish("orders", b"order")
            await create(hub)
            assert await host_for(producer) == hub.peer_id


async def test_a_name_moves_at_once_when_the_old_queue_is_deleted_first(autojump_clock, tmp_path):
    async with shop(tmp_path) as (_, hub, producer, storage):
        await hub.queues.of().delete("orders")
        await storage.queues.of().create("orders", nodes=["self", hub.peer_id], options={"partitions": 2})
        await trio.sleep(3)
        assert await host_for(producer) == storage.peer_id


async def test_a_host_without_a_lasting_identity_gets_its_name_back_after_a_restart(
    autojump_clock, tmp_path, monkeypatch
):
    async with shop(tmp_path) as (members, hub, producer, _):
        await hub.queues.of().delete("orders")
        monkeypatch.setattr(Node, "_is_transient", property(lambda _: True, lambda *_: None), raising=False)
        for name in ("first run", "second run"):
            worker = await members.start(name)
            await create(worker)
            assert await host_for(producer) == worker.peer_id
            worker.host.kill()
            await trio.sleep(60)


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_announced", [True, False])
async def test_a_name_follows_a_failover(autojump_clock, tmp_path, monkeypatch, is_announced):
    server = SharedMemory()
    monkeypatch.setattr(QueueSettings, "shared_stores", lambda _self, peer, **_options: MemoryStores(server, peer))
    if not is_announced:  # as in dep2p 0.3
        monkeypatch.setattr("dep2p.node.wiring.queue_names.FAILOVER_KIND", "$dep2p/unknown")
    async with shop(tmp_path) as (members, hub, producer, storage):
        await hub.queues.of().delete("orders")
        shared = QueueSettings(store="postgresql://127.0.0.1/queues", standby=True)
        active, standby = [await members.start(name, queues=shared) for name in ("active", "standby")]
        await create(active)
        assert await host_for(producer) == active.peer_id
        await create(storage)
        if is_announced:
            certify(standby, "queue-host observe", at=[hub])
        await members.stop("producer")
        await members.stop("active")
        producer = await members.start("producer")
        if is_announced:
            certify(standby, "queue-host observe", at=[producer])
        await trio.sleep(10)
        assert [await host_for(node) for node in (producer, hub)] == [standby.peer_id] * 2


async def test_only_an_administrator_takes_the_name_of_a_lost_host_without_a_lasting_identity(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(Node, "_is_transient", property(lambda _: True, lambda *_: None), raising=False)
    async with open_nodes(3) as (owner, producer, claimant):
        await create(owner)
        assert await host_for(producer) == owner.peer_id
        certify(claimant, "queue-host observe", at=[producer])
        claim_regardless(claimant)
        await create(claimant)
        owner.host.kill()
        await trio.sleep(60)
        assert await host_for(producer) == owner.peer_id


async def test_only_an_administrator_is_believed_to_share_the_store_of_an_absent_owner(autojump_clock, tmp_path):
    async with shop(tmp_path) as (members, hub, producer, storage):
        claim_regardless(storage)
        await create(storage)
        await members.stop("hub")
        group = SimpleNamespace(nodes=[hub.peer_id, storage.peer_id])
        with patch.object(producer.services().queues.service(), "ask", return_value=group):
            for rights, host in [("observe", hub), ("queue-administer", storage)]:
                certify(storage, f"queue-host {rights}", at=[producer])
                await trio.sleep(15)
                assert await host_for(producer) == host.peer_id


async def test_a_removed_owner_loses_its_name_at_once(autojump_clock, tmp_path):
    async with shop(tmp_path) as (_, hub, producer, storage):
        claim_regardless(storage)
        await create(storage)
        certify(hub, "removed", at=[producer])
        assert [each.host for each in await producer.queues.hosts()] == [storage.peer_id]
        assert await host_for(producer) == storage.peer_id


async def test_a_second_host_that_may_not_administer_waits_before_it_claims_a_free_name(autojump_clock):
    async with open_nodes(2) as (owner, second):
        certify(second, "queue-host observe", at=[second])
        await create(owner)
        await create(second)
        for _ in range(5):  # at each phase of the second host's reviews
            await owner.queues.of().delete("orders")
            await trio.sleep(_REVIEW_S * 0.8)
            await create(owner)
            await trio.sleep(_REVIEW_S + 2)
            assert [each.claim for each in await second.queues.hosts() if each.is_here] == ["second"]
