"""A queue of a realm is found by its name, and a publish can wait in the outbox for its host."""

import pytest
import trio

from dep2p import Identity, Node, Realm
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.errors import DeliveryFailedError, QueueExistsError, QueueNotFoundError
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.pubsub.nodes import pubsub_nodes, until


async def test_a_queue_is_found_right_after_its_creation_however_many_there_are(autojump_clock):
    async with open_nodes(2) as (host, other):
        for number in range(100):
            await host.queues.of().create(f"jobs-{number}")
            await (await other.queues.find(f"jobs-{number}")).publish(f"jobs-{number}", b"work")
        assert (await host.queues.of().info("jobs-99")).messages == 1
        await host.queues.of().delete("jobs-0", force=True)
        await trio.sleep(10)
        with pytest.raises(QueueNotFoundError, match="no member of the realm"):
            await other.queues.find("jobs-0")


async def test_with_a_realm_a_name_means_the_own_queue_or_else_the_owners(autojump_clock):
    async with open_nodes(2) as (host, other):
        await host.queues.of().create("jobs")
        jobs = other.queues.of().queue("jobs")
        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(jobs.publish, b"%d" % number)
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()
        async with jobs.producer() as producer:
            await producer.publish(b"10")
        async with jobs.consume("workers", count=11, max_in_flight=11) as messages:
            assert [int(each.body) async for each in messages] == list(range(11))
        for call in (jobs.delete, jobs.empty_all, other.queues.at(other.peer_id).queue("jobs").info):
            with pytest.raises(QueueNotFoundError):
                await call()
        await other.queues.of().create("jobs")
        await jobs.publish(b"own")
        assert [(await each.queues.of().info("jobs")).messages for each in (host, other)] == [11, 1]


async def test_a_name_follows_its_queue_to_a_new_owner(autojump_clock):
    async with open_nodes(3) as (first, second, user):
        for host in (first, second):
            await host.queues.of().create("jobs")
            await trio.sleep(30)
            await user.queues.of().publish("jobs", b"work")
            assert (await host.queues.of().info("jobs")).messages == 1
            await host.queues.of().delete("jobs")
            await trio.sleep(30)
        with pytest.raises(QueueNotFoundError):
            await user.queues.of().publish("jobs", b"work")


async def test_a_call_without_a_realm_names_the_owner_and_advises_no_second_queue(autojump_clock):
    async with open_nodes(2) as (host, other):
        await host.queues.of().create("jobs")
        await trio.sleep(10)
        with pytest.raises(QueueNotFoundError, match=rf"{host.peer_id}.*queues\.find") as raised:
            await other.queues.publish("jobs", b"work")
        assert "create" not in str(raised.value)


async def test_a_queue_of_one_machine_is_not_announced(autojump_clock):
    async with open_nodes(2) as (host, other):
        await host.queues.create("private")
        await host.queues.of().create("shared", nodes=["self", other.peer_id], options={"partitions": 2})
        await trio.sleep(10)
        assert [(each.name, each.host) for each in await other.queues.hosts()] == [("shared", host.peer_id)]


async def test_two_queues_of_one_name_are_reported_after_a_partition(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(3, network=network) as (ann, bob, cid):
        for other in (bob, cid):
            network.partition(ann.peer_id, other.peer_id)
        for node in (ann, bob):
            await node.queues.of().create("jobs")
        network.heal()
        await trio.sleep(30)
        [finding] = attention_of(NodeCondition(hosted=ann.queue_store.hosted()))
        assert finding.kind == "queue_twins" and bob.peer_id[-4:] in finding.text
        assert attention_of(NodeCondition(hosted=cid.queue_store.hosted())) == ()
        with pytest.raises(QueueExistsError, match="2 members host"):
            await cid.queues.find("jobs")


@pytest.mark.parametrize("is_deleted_first", [False, True])
async def test_a_name_that_is_used_again_on_another_member_is_never_reported_as_twins(autojump_clock, is_deleted_first):
    async with open_nodes(2, network=MemoryNetwork(latency_s=0.05)) as (ann, bob):
        await ann.queues.of().create("jobs", nodes=["self", bob.peer_id], options={"partitions": 2})
        await trio.sleep(30)
        for number in range(8):  # further changes of the record now wait
            await ann.queues.of().create(f"other-{number}")
            await trio.sleep(0.1)
        if is_deleted_first:
            await ann.queues.of().delete("jobs")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bob.queues.of().create, "jobs")
            for _ in range(600):
                for node in (ann, bob):
                    assert attention_of(NodeCondition(hosted=node.queue_store.hosted())) == ()
                await trio.sleep(0.05)


@pytest.mark.parametrize("difference", [None, "pattern", "channel"])
async def test_copies_that_are_created_at_once_agree_on_an_owner(autojump_clock, difference):
    async with open_nodes(3, network=MemoryNetwork(latency_s=0.1)) as nodes:
        async with trio.open_nursery() as nursery:
            for number, node in enumerate(nodes):
                pattern = f"data.{number}" if difference == "pattern" else "data.>"
                nursery.start_soon(node.queues.of().create, "history", {"capture": pattern})
        for node in nodes if difference == "channel" else ():
            await node.queues.of().create_channel("history", "workers")
        await trio.sleep(30)
        for node in nodes:
            claims = [each.claim for each in await node.queues.hosts()]
            assert claims == (["contested"] * 3 if difference else ["owner", "second", "second"])


async def test_publishes_wait_in_the_outbox_for_a_host_that_is_away_for_days(autojump_clock, tmp_path):
    network, realm, identity = MemoryNetwork(), Realm.generate("team"), Identity.generate()
    async with pubsub_nodes(1, network=network, realm=realm) as (sensor,):

        def host():
            known = sensor.listen_addrs()
            return Node.open(realm, host=network.host(identity), identity=identity, data_dir=tmp_path, bootstrap=known)

        async with host() as node:
            await node.queues.of().create("jobs")
            await until(lambda: sensor.queue_store.hosted())
        node.host.kill()
        autojump_clock.jump(3 * 86_400)
        await trio.sleep(1)
        assert [each.is_up for each in await sensor.queues.hosts("jobs")] == [False]
        receipts = [await sensor.queues.send("jobs", {"n": number}, key="k") for number in range(3)]
        async with host() as node:
            for receipt in receipts:
                await receipt.wait()
            stored = await node.queues.of().peek("jobs")
            assert [(each.key, each.body) for each in stored] == [("k", b'{"n":%d}' % number) for number in range(3)]


async def test_a_publish_from_the_outbox_needs_the_right_and_waits_for_room(autojump_clock):
    async with open_nodes(2) as (host, other):
        await host.queues.of().create("closed", access={"publish": "owner"})
        await host.queues.of().create("small", {"items_max": 1})
        with pytest.raises(DeliveryFailedError, match="publish"):
            await (await other.queues.send("closed", b"x")).wait()
        first, second = [await other.queues.send("small", body) for body in (b"1", b"2")]
        await first.wait()
        await trio.sleep(60)
        assert not second.has_ended
        async with host.queues.of().consume("small", "workers") as messages:
            for expected in (b"1", b"2"):
                message = await anext(messages)
                assert message.body == expected
                await message.finish()
        await second.wait()
