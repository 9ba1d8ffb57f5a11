"""Sites that are leaves."""

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves, updated_sites
from tests.daemon.mqtt.sites_setup import NUMBERS, isolate, publish_all


@pytest.mark.long_except("3")
@pytest.mark.parametrize("count", [3, 40])
async def test_filters_values_and_qos_0_pass_through_the_hub(autojump_clock, count):
    async with hub_and_leaves(count, MemoryNetwork(latency_s=0.02)) as (hub, *leaves):
        await leaves[0].restart()
        readers = [await each.subscriber("#", will=("will", b"")) for each in leaves]
        await readers[-1].publish("a", b"live")
        await readers[-1].publish("b", b"value", retain=True)
        await trio.sleep(5)
        for leaf, reader in zip(leaves, readers, strict=True):
            assert await reader.payloads(wait_s=0.01) == [b"live", b"value"]
            assert [each.reachable for each in leaf.server.sites()] == [True] * count
            assert [each.peer for each in leaf.node.host.connections()] == updated_sites(leaf) == [hub.node.peer_id]


@pytest.mark.long_except("$share/g/a-False")
@pytest.mark.parametrize("has_listener", [True, False])
@pytest.mark.parametrize("text", ["a", "$share/g/a"])
async def test_a_leaf_gets_what_another_publishes_after_suback(autojump_clock, has_listener, text):
    async with hub_and_leaves(2, MemoryNetwork(), has_listener=has_listener) as (_, one, other):
        reader = await other.subscriber(text)
        await publish_all(await one.connect(), "a", 2)
        assert await reader.payloads(wait_s=5) == NUMBERS


@pytest.mark.long_except("True")
@pytest.mark.parametrize("has_crashed", [False, True])
async def test_the_hub_publishes_a_lost_leafs_will_once(autojump_clock, has_crashed):
    network = MemoryNetwork()
    async with hub_and_leaves(2, network) as sites:
        hub, lost, watching = sites
        watcher, worker = await watching.subscriber("status"), await watching.subscriber("$share/g/other")
        device = await lost.connect(will=("status", b"offline"), will_flags=0x28)
        await lost.connect(will=("other", b"job"), will_flags=0x08)
        await device.publish("status", b"online", 1, retain=True)
        assert await watcher.payloads(wait_s=5) == [b"online"]
        assert updated_sites(lost) == [hub.node.peer_id]
        isolate(network, lost, sites)
        assert (await watcher.payloads(wait_s=60), await worker.payloads()) == ([b"offline"], [b"job"])
        if has_crashed:
            await lost.restart()
        network.heal()
        assert set(await watcher.payloads(wait_s=90)) == (set() if has_crashed else {b"online"})
        await device.drop()
        assert (await watcher.payloads(wait_s=1), await worker.payloads()) == ([] if has_crashed else [b"offline"], [])


async def test_leaves_that_can_reach_each_other_go_on_without_their_hub(autojump_clock):
    network = MemoryNetwork()
    async with hub_and_leaves(2, network) as sites:
        hub, one, other = sites
        await one.node.connect(other.node.listen_addrs()[0])
        isolate(network, hub, sites)
        reader = await other.subscriber("a")
        await trio.sleep(60)
        await publish_all(await one.connect(), "a", 1)
        assert await reader.payloads(wait_s=60) == NUMBERS


@pytest.mark.parametrize("qos", [0, 1])
async def test_leaves_with_disks_exchange_values_without_a_dial(autojump_clock, tmp_path, qos):
    async with hub_and_leaves(2, MemoryNetwork(), folder=tmp_path) as (hub, one, other):
        reader, writer = await other.subscriber("a"), await one.connect()
        for each in NUMBERS[:3]:
            await writer.publish("a", each, qos, retain=True)
        assert await reader.payloads(wait_s=5) == NUMBERS[:3]
        assert await (await other.subscriber("a")).payloads() == NUMBERS[2:3]
        assert [each.peer for each in one.node.host.connections()] == [hub.node.peer_id]


async def test_a_restarted_leaf_logs_messages_for_its_absent_hub(autojump_clock):
    network = MemoryNetwork()
    async with hub_and_leaves(1, network) as (hub, leaf):
        await hub.subscriber("a")
        await (await leaf.connect()).publish("a", b"first", 1)
        await trio.sleep(1)
        isolate(network, hub, [leaf])
        await leaf.crash()
        await leaf.start()
        await (await leaf.connect()).publish("a", b"x", 1)
        assert leaf.server.site.publisher.backlog_of(hub.node.peer_id)[0] == 1
