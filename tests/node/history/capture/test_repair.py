"""Capturing members repair each other, an absent one stops nobody, and gaps are exact."""

from random import Random

import pytest
import trio

from bench.history.virtual import simulate, start_with_key
from dep2p import DeliveryFailedError, Identity, InviteTerms, Limits, Node, NotCapturedError, Realm
from dep2p.base.seams import time
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.node.history.capture.envelope import attributes_of, envelope_in, message_of
from dep2p.protocols.queues.message import NewMessage
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, numbered, reliably, take
from tests.node.history.capture.repair_setup import add_copy, cut_off, network, stored

__all__ = ["network"]


async def test_a_new_copy_gets_messages_in_order_with_their_times_and_positions(autojump_clock, network):
    async with fleet() as (first, second, device):
        bodies = [b"0", b"1", bytes(device.limits.message_bytes_max), b"3"]
        for author, body in zip([device, first] * 2, bodies, strict=True):
            await author.publish("sensors.a", body)
            await trio.sleep(10)
        async with device.subscribe("sensors.>", durable="x") as messages:
            await take(messages, 3)
        await add_copy(second)
        assert await stored(second) == bodies
        (copy,) = (await second.queues.of().info("readings")).copies
        assert (copy.node, copy.behind, copy.aligned_age_s is None) == (first.peer_id, 0, False)
        await first.queues.of().delete("readings")
        await trio.sleep(1)
        for start in ({"since_s": 24}, {"durable": "x"}):
            async with device.subscribe("sensors.>", **start) as messages:
                assert await all_of(messages, 1) == [b"3"]


async def test_emptied_and_expired_messages_do_not_come_back(autojump_clock, network):
    async with fleet(3, 2) as (first, second, third):
        for body in (b"old", b"new"):
            await reliably(first, [body])
            await trio.sleep(20)
        await second.queues.of().empty_all("readings")
        await add_copy(third, retention_s=35)
        assert await stored(third) == [b"new"]
        await trio.sleep(10)
        assert await stored(third) == []
        await reliably(first, [b"newest"])
        await trio.sleep(12)
        assert [len(await stored(each)) for each in (first, second, third)] == [3, 1, 1]


async def test_a_copy_that_cannot_catch_up_is_reported(autojump_clock, network):
    async with fleet(2) as (first, second):
        await second.queues.of().create("readings", {"capture": "sensors.>", "items_max": 1})
        await second.queues.of().create_channel("readings", "idle")
        await reliably(first, numbered(0, 3))
        await trio.sleep(30)
        (finding,) = attention_of(NodeCondition(copies=second.services().captures.lagging()))
        assert ("2 messages behind" in finding.text, "is full" in finding.todo) == (True, True)


async def test_a_forged_message_is_not_copied_and_is_fetched_only_once(autojump_clock, network):
    async with fleet(2) as (first, second):
        await (await reliably(first, [b"true"]))[0].wait()
        engine, realm_id = first.queue_store.engine, first.membership().realm_id
        (row,) = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=1)
        forged = message_of(envelope_in(row.attributes), b"false")
        forged.seqno = (2**64 - 1).to_bytes(8)
        await engine.publish(realm_id, "readings", [NewMessage(b"false", attributes_of(forged))])
        await add_copy(second)
        await reliably(first, [b"later"])
        await trio.sleep(12)
        assert await stored(second) == [b"true", b"later"]
        assert second.counters()["captures_repairs_refused"] == 1


async def test_an_absent_copy_stops_nobody_and_the_caller_can_ask_for_more(autojump_clock, network):
    async with fleet(3, 2, network=network, limits=Limits(delivery_queue_items_max=16)) as (first, second, device):
        with pytest.raises(NotCapturedError, match="only 2 members"):
            await reliably(device, [b"x"], wait_for=3)
        (both,) = await reliably(device, [b"0"], wait_for=2)
        await both.wait()
        assert len(both.acknowledged_by) == 2
        await cut_off(network, second, [first, device])
        for body in numbered(1, 40):
            await (await reliably(device, [body], wait_for="any", ttl_s=86_400))[0].wait()
        assert device.delivery().lost() == []
        for body, wait_for in [(b"40", "all"), (b"41", 2)]:
            with pytest.raises(DeliveryFailedError):
                await (await reliably(device, [body], wait_for=wait_for, ttl_s=2))[0].wait()
        network.heal()
        await trio.sleep(40)
        assert sorted(await stored(second), key=int) == numbered(0, 42)


async def test_messages_that_are_repaired_late_are_read_in_order_or_after_a_gap(autojump_clock, network):
    async with fleet(3, 2, network=network) as (first, second, device):
        await (await reliably(device, [b"0"]))[0].wait()
        async with second.subscribe("sensors.>", durable="live", include_expired=True) as messages:
            await cut_off(network, second, [first, device])
            await reliably(device, numbered(1, 3), ttl_s=2)
            await trio.sleep(5)
            network.heal()
            await cut_off(network, first, [second, device])
            await reliably(device, [b"3"])
            assert gaps_marked(await take(messages, 3)) == [b"0", "gap", b"3"]
            network.heal()
            assert await take(messages, 2) == [b"1", b"2"]
        await trio.sleep(10)
        assert await stored(second) == [b"0", b"3", b"1", b"2"]
        await first.queues.of().delete("readings")
        await trio.sleep(2)
        for topic in ("sensors.>", "sensors.*"):
            async with device.subscribe(topic, since_s=3_600) as messages:
                assert await all_of(messages, 2) == numbered(0, 4)


async def test_a_removal_is_reported_only_to_the_subscriber_that_it_concerns(autojump_clock, network):
    async with fleet(1, options={"retention_s": 10}) as (node,):

        async def wake(device):
            async with node.subscribe(f"sensors.{device}", durable=device) as messages:
                return gaps_marked(await all_of(messages, 1))

        await reliably(node, [b"read"], "sensors.a")
        assert (await wake("a"), await wake("b")) == ([b"read"], [])
        await reliably(node, [b"removed"], "sensors.b")
        await trio.sleep(30)
        await reliably(node, [b"kept"], "sensors.b")
        assert (await wake("a"), await wake("b"), await wake("b")) == ([], ["gap", b"kept"], [])


async def test_seqnos_rise_across_a_restart_with_the_clock_set_back(autojump_clock, network, tmp_path, monkeypatch):
    realm, host, seqnos = Realm.generate("test"), network.host(), []
    for _ in range(2):
        async with Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path) as node:
            seqnos.append((await node.publish("a", b"", on_no_peers="ok")).seqno)
        network.remove(host.peer_id)
        host = network.host(host.identity)
        monkeypatch.setattr(time, "time_ns", lambda: int((time.time() - 86_400) * 1e9))
    assert seqnos[0] < seqnos[1]


async def test_history_of_a_removed_author_ends_at_its_removal_whatever_date_it_signs(
    autojump_clock, network, monkeypatch
):
    hosts = [network.host() for _ in range(3)]

    def start(host, realm, *addrs):
        return Node.open(realm, host=host, identity=host.identity, bootstrap=addrs, outbox="memory")

    async with start(hosts[0], Realm.governed("test", admin=hosts[0].peer_id, authority=Identity.generate())) as admin:
        invite = Realm.from_invite(await admin.governance().invite(InviteTerms(uses=2))).realm, *admin.listen_addrs()
        async with start(hosts[1], *invite) as unaware, start(hosts[2], *invite) as device:
            await trio.sleep(5)
            await add_copy(admin)
            await add_copy(unaware)
            await (await reliably(device, [b"before"]))[0].wait()
            await cut_off(network, admin, [unaware, device])
            await trio.sleep(1)
            await admin.governance().remove(device.peer_id)
            await trio.sleep(3)
            monkeypatch.setattr(device.services().captures.chain, "_now_us", lambda: 10**15)
            await (await reliably(device, [b"after"], wait_for=1))[0].wait()
            network.heal()
            await trio.sleep(40)
            assert await stored(admin) == [b"before"]
            assert admin.counters()["captures_repairs_refused"] == 1
            await admin.queues.of().delete("readings")
            async with admin.subscribe("sensors.>", durable="x") as messages:
                assert gaps_marked(await all_of(messages, 2)) == [b"before", "gap"]


@pytest.mark.long_except("True-start2")
@pytest.mark.parametrize(("is_missed", "start"), [(True, {}), (False, {}), (True, {"last": True})])
async def test_a_message_that_the_position_has_forgotten_to_miss_is_a_gap(autojump_clock, network, is_missed, start):
    async with fleet(3, 2, network=network) as (first, second, device):
        await cut_off(network, first, [second])
        async with first.subscribe("sensors.>", durable="x", **start):
            await trio.sleep(1)
        for number in range(80):  # the messages on another topic look like missing ones, too
            await device.publish("sensors.a", b"%d" % number)
            for _ in range(0 if number == 1 else 2):
                await device.publish("other", b"", on_no_peers="ok")
            if number == 1 and is_missed:
                await trio.sleep(1)
                await cut_off(network, first, [device])
                await device.publish("sensors.a", b"missed")
                await trio.sleep(15)
                network.heal()
                await cut_off(network, first, [second])
                await device.connect(first.listen_addrs()[0])
                await trio.sleep(2)
        async with first.subscribe("sensors.>", durable="x") as messages:
            assert await take(messages, 80) == numbered(0, 80)
            await first.queues.of().delete("readings")
            network.heal()
            assert gaps_marked(await all_of(messages, 50)) == ["gap"] * is_missed


async def test_a_failover_between_aligned_copies_is_no_gap_although_one_has_removed_messages(autojump_clock, network):
    async with fleet(3, 2, network=network) as (first, second, device):
        await device.publish("sensors.a", b"0")
        await trio.sleep(3)
        await second.queues.of().empty_all("readings")
        for body in numbered(1, 80):
            await device.publish("sensors.a", body)
            await device.publish("other", b"", on_no_peers="ok")
        await trio.sleep(8)
        async with first.subscribe("sensors.>", durable="x") as messages:
            assert await take(messages, 80) == numbered(0, 80)
            await first.queues.of().delete("readings")
            await device.publish("sensors.a", b"next")
            assert await all_of(messages, 30) == [b"next"]


@pytest.mark.long_except("offsets_s2")
@pytest.mark.parametrize("offsets_s", [(0, -200), (200, 0), (-200, 0)])
def test_a_removal_ends_history_at_the_same_message_whichever_clock_is_wrong(offsets_s):
    async def run(driver):
        for node, offset_s in enumerate([*offsets_s, 0]):
            driver.set_clock(node, offset_s)
            await start_with_key(driver, node, Random(node))
        async with driver.client(0) as admin, driver.client(1) as unaware, driver.client(2) as device:
            await admin.join_realm(Realm.governed("test", admin=await admin.peer_id(), authority=Identity.generate()))
            realm = Realm.from_invite(await admin.governance().invite(InviteTerms(uses=2))).realm
            for client in (unaware, device):
                await client.join_realm(realm, addrs=await admin.listen_addrs())
            await trio.sleep(5)
            await add_copy(unaware)
            await (await device.publish_reliably("sensors.a", b"before")).wait()
            driver.partition([0], [1, 2])
            await trio.sleep(3)
            await admin.governance().remove(await device.peer_id())
            await trio.sleep(3)
            await (await device.publish_reliably("sensors.a", b"after")).wait()
            driver.heal()
            await trio.sleep(20)
            for client in (admin, unaware):
                async with client.subscribe("sensors.>", since_s=3_600) as messages:
                    assert gaps_marked(await all_of(messages, 2)) == [b"before", "gap"]
            await add_copy(admin)
            assert await stored(admin) == [b"before"]

    simulate(0, run)
