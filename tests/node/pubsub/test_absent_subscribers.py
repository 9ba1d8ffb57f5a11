""" "All subscribers" includes those that are away, and a subscriber learns what it has missed."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from dep2p import Identity, Lagged, Limits, Node, NoPeersSubscribedError, Realm
from dep2p.gossipsub.events import Verdict
from dep2p.gossipsub.missed import Heard, PublishLog
from dep2p.protocols.realm import member_table
from dep2p.protocols.realm.peer_selection import PeerSelection
from dep2p.testing import MemoryNetwork
from tests.node.delivery.log.log_setup import in_a_fleet, read
from tests.node.pubsub.fleet import open_fleet
from tests.node.pubsub.nodes import pubsub_nodes, take, until


@asynccontextmanager
async def publisher_and_device(**limits):
    """Yields a publisher, and a function that starts the same device again and again."""
    network, realm, identity = MemoryNetwork(), Realm.generate("team"), Identity.generate()
    async with pubsub_nodes(1, network=network, realm=realm, limits=Limits(**limits)) as (publisher,):

        @asynccontextmanager
        async def device():
            host = network.host(identity)
            async with Node.open(
                realm, host=host, identity=identity, bootstrap=publisher.listen_addrs(), outbox="memory"
            ) as node:
                yield node
            host.kill()

        yield publisher, device


async def subscribe_and_stop(publisher, device, name, *, stays_s=0.0):
    async with device() as node:
        async with node.subscribe(name):
            await until(lambda: publisher.pubsub().peers("settings.all"))
        await trio.sleep(stays_s)
    await until(lambda: not publisher.pubsub().peers())
    return node.peer_id


@pytest.mark.parametrize("name", ["settings.all", "settings.*"])
async def test_a_reliable_publish_waits_for_a_subscriber_that_restarts(autojump_clock, name):
    async with publisher_and_device() as (publisher, device):
        peer = await subscribe_and_stop(publisher, device, name)
        await trio.sleep(600)
        published = await publisher.publish_reliably("settings.all", b"v2")
        assert list(published.missing) == [peer]
        async with device() as node, node.subscribe(name) as messages:
            assert await take(messages, 1) == [b"v2"]
            with trio.move_on_after(1):
                await anext(messages)
            await published.wait()


@pytest.mark.long_except("the wait is off")
@pytest.mark.parametrize("why", ["it unsubscribed", "it has been away too long", "the wait is off", "it is back"])
async def test_a_former_subscriber_is_not_waited_for(autojump_clock, why):
    limits = {"pubsub_absent_subscriber_s": 0} if why == "the wait is off" else {}
    async with publisher_and_device(**limits) as (publisher, device):
        await subscribe_and_stop(publisher, device, "settings.all", stays_s=30 if why == "it unsubscribed" else 0)
        if why == "it is back":
            async with device():
                await trio.sleep(90)
        await trio.sleep(3_700 if why == "it has been away too long" else 0)
        with pytest.raises(NoPeersSubscribedError):
            await publisher.publish_reliably("settings.all", b"v2")


async def test_a_request_to_a_topic_names_a_subscriber_that_is_down(autojump_clock):
    async with publisher_and_device() as (publisher, device):
        peer = await subscribe_and_stop(publisher, device, "settings.all")
        async with publisher.subscribe("settings.all"), publisher.gather("settings.all", b"?", timeout_s=2) as answers:
            assert [answer async for answer in answers] == []
            assert peer in answers.result().missing


@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize("goes_on", [False, True])
async def test_a_subscriber_learns_how_many_messages_a_partition_cost(autojump_clock, goes_on, validates):
    network = MemoryNetwork()
    async with pubsub_nodes(2, network=network) as (author, reader), reader.subscribe("sensors.*") as messages:
        await until(lambda: author.pubsub().peers("sensors.a"))
        await author.publish("sensors.a", b"first")
        assert await take(messages, 1) == [b"first"]
        if validates:
            (await reader.join("sensors.a")).add_validator(lambda each: each.body != b"odd" or Verdict.IGNORE)
            for body in (b"odd", b"odd", b"valid"):
                await author.publish("sensors.a", body)
            assert await take(messages, 1) == [b"valid"]
        network.partition(author.peer_id, reader.peer_id)
        await author.disconnect(reader.peer_id)
        await until(lambda: not author.pubsub().peers())
        for topic in ("sensors.a", "other", "sensors.b", "sensors.b", "other"):
            await author.publish(topic, b"lost", on_no_peers="ok")
        await trio.sleep(60)
        network.heal()
        await until(lambda: author.pubsub().peers("sensors.a"), within_s=300)
        if goes_on:
            await author.publish("sensors.a", b"later")
            assert await take(messages, 1) == [b"later"]
        with trio.fail_after(120):
            assert await anext(messages) == Lagged(3)
        await trio.sleep(120)
        assert reader.counters()["missed_messages_dropped_in_transit"] == 3 + validates  # for each joined name


async def test_an_author_of_other_topics_causes_no_false_notice(autojump_clock):
    async with pubsub_nodes(2) as (author, reader), reader.subscribe("a") as messages:
        await until(lambda: author.pubsub().peers("a"))
        for _ in range(40):
            await author.publish("a", b"x")
            await author.publish("b", b"x", on_no_peers="ok")
            await trio.sleep(2)
        await trio.sleep(60)
        await author.publish("a", b"last")
        assert (await take(messages, 41))[-1] == b"last"
        assert messages.lagged_total == 0
        assert reader.counters()["messaging_requests_sent"] > 0


def test_late_and_reliable_messages_and_a_restart_are_no_loss():
    log, heard = PublishLog(), Heard(1)
    for seqno, topic in enumerate(["a", "a", "b", "", "a"], 1):
        log.add(seqno, topic)
    assert (heard.add(1, 1), heard.add(5, 1)) == (False, True)
    heard.close_range()
    heard.add(2, 1)
    assert heard.settle(log.count("a", heard.checked + 1, heard.fence)) == 0
    assert not heard.add(10**18, 3)
    heard.close_range()
    assert heard.is_whole


async def test_in_a_large_realm_a_publisher_finds_subscribers_that_are_no_neighbours(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.announced_topics.KEPT_MAX", 2)
    monkeypatch.setattr(member_table, "PeerSelection", lambda own, kept_max: PeerSelection(own, kept_max=0))
    network, realm = MemoryNetwork(), Realm.generate("team")
    async with pubsub_nodes(1, network=network, realm=realm) as (hub,):

        def member():
            host = network.host()
            return Node.open(realm, host=host, identity=host.identity, bootstrap=hub.listen_addrs(), outbox="memory")

        async with member() as device, member() as first, member() as second:
            async with first.subscribe("s.*") as one, second.subscribe("s.*") as other, device.subscribe("x" * 300):
                await trio.sleep(30)
                assert first.peer_id not in device.pubsub().peers() and second.peer_id not in device.pubsub().peers()
                assert len((await device.publish("s.1", b"first")).sent_to) == 1
                assert await take(one, 1) == await take(other, 1) == [b"first"]
                published = await device.publish_reliably("s.1", b"all")
                assert set(published.missing) == {first.peer_id, second.peer_id}


async def test_more_subscriptions_than_a_hub_asks_for_at_once_learn_what_they_missed(autojump_clock):
    async with open_fleet(2) as fleet, AsyncExitStack() as stack:
        author, reader = fleet.leaves
        readers = {topic: await stack.enter_async_context(reader.subscribe(topic)) for topic in "abcdefgh"}
        await trio.sleep(2)
        for body in (b"first", b"missed"):
            for topic in readers:
                await author.publish(topic, body, on_no_peers="ok")
            await trio.sleep(1)
            for hub in fleet.hubs:
                fleet.network.partition(reader.peer_id, hub.peer_id)
                await hub.host.disconnect(reader.peer_id)
                await reader.host.disconnect(hub.peer_id)
        await trio.sleep(15)
        fleet.network.heal()
        with trio.fail_after(600):
            for messages in readers.values():
                assert Lagged(1) in [await anext(messages), await anext(messages)]


@in_a_fleet
async def test_what_a_validator_on_the_way_refuses_is_not_missed(fleet):
    async with (
        fleet.running("author", is_leaf=True) as author,
        fleet.running("reader", is_leaf=True) as reader,
        reader.subscribe("a") as messages,
    ):
        for node in (fleet.hub, reader):
            (await node.join("a")).add_validator(lambda each: each.body != b"spam" or Verdict.IGNORE)
        await trio.sleep(10)
        for body in (b"first", b"spam", b"last"):
            await author.publish("a", body)
            await trio.sleep(1)
        await trio.sleep(90)
        assert await read(messages) == [b"first", b"last"]
