"""Subscriptions to patterns: any number of topics, each message once, and no state for a topic."""

import pytest
import trio
import trio.testing

from dep2p import Node, NoPeersSubscribedError, Subscription, TooManyTopicsError, TopicMessage
from dep2p.testing import MemoryNetwork
from tests.node.pubsub.nodes import pubsub_nodes, until

Clock = trio.testing.MockClock


async def bodies(messages: Subscription, count: int) -> list[tuple[str, bytes]]:
    found: list[tuple[str, bytes]] = []
    with trio.fail_after(60):
        while len(found) < count:
            item = await anext(messages)
            assert isinstance(item, TopicMessage), item
            found.append((item.topic, item.body))
    return found


async def nothing_comes(messages: Subscription, within_s: float = 20.0) -> None:
    with trio.move_on_after(within_s):
        pytest.fail(f"{await anext(messages)} came")


async def known(nodes: list[Node], pattern: str, holder: Node) -> None:
    """Every other node knows of the holder's pattern."""
    others = [node for node in nodes if node is not holder]
    await until(lambda: all(holder.peer_id in node.pubsub().peers(pattern) for node in others))


async def test_the_first_message_of_a_new_topic_comes(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("sensors.>") as messages:
            await known(nodes, "sensors.>", b)
            result = await a.publish("sensors.hall.temp", b"1")
            assert result.sent_to == (b.peer_id,)
            await a.publish("sensors.hall.temp", b"2")
            await a.publish("sensors.roof", b"3")
            with pytest.raises(NoPeersSubscribedError):
                await a.publish("other", b"x")
            assert await bodies(messages, 3) == [
                ("sensors.hall.temp", b"1"),
                ("sensors.hall.temp", b"2"),
                ("sensors.roof", b"3"),
            ]
            assert [(status.topic, status.by_pattern) for status in b.topics()] == [("sensors.>", True)]
        assert b.topics() == []
        await until(lambda: not a.pubsub().peers("sensors.hall.temp"))
        with pytest.raises(NoPeersSubscribedError):
            await a.publish("sensors.hall.temp", b"x")


@pytest.mark.parametrize(
    ("between", "last"), [("sensors.*", "sensors.*"), ("sensors.hall", "sensors.*"), ("sensors.>", "sensors.hall")]
)
async def test_messages_pass_any_matching_subscriber_in_order(autojump_clock, between, last):
    network = MemoryNetwork()
    async with pubsub_nodes(3, network=network) as nodes:
        a, b, c = nodes
        network.partition(a.peer_id, c.peer_id)
        async with b.subscribe(between) as middle, c.subscribe(last) as messages:
            await known([a, b], between, b)
            await known([b, c], last, c)
            for number in range(20):
                await a.publish("sensors.hall", b"%d" % number)
            expected = [("sensors.hall", b"%d" % number) for number in range(20)]
            assert await bodies(middle, 20) == expected
            assert await bodies(messages, 20) == expected


async def test_each_subscription_that_matches_gets_a_message_once(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with (
            b.subscribe("a.>") as rest,
            b.subscribe("a.*") as one,
            b.subscribe("a.*") as same,
            b.subscribe("a.b") as plain,
            b.subscribe("*.c") as other,
        ):
            await known(nodes, "*.c", b)
            await until(lambda: a.pubsub().peers("a.b") == [b.peer_id])
            await a.publish("a.b", b"1")
            await a.publish("a.b.c", b"2")
            for messages in (one, same, plain):
                assert await bodies(messages, 1) == [("a.b", b"1")]
            assert await bodies(rest, 2) == [("a.b", b"1"), ("a.b.c", b"2")]
            for messages in (one, same, plain, rest, other):
                await nothing_comes(messages)


async def test_programs_of_the_same_node_count(autojump_clock: Clock) -> None:
    async with pubsub_nodes(1) as (node,):
        async with node.subscribe("a.*") as messages:
            result = await node.publish("a.b", b"1")
            assert (result.sent_to, result.local_subscriptions) == ((), 1)
            async with await node.join("a.b") as topic, topic.subscribe() as own:
                await topic.publish(b"2")
                await node.publish("a.b", b"3")
                assert await bodies(own, 1) == [("a.b", b"3")]
            await node.publish("a.b", b"4")
            assert [body for _, body in await bodies(messages, 4)] == [b"1", b"2", b"3", b"4"]
        with pytest.raises(NoPeersSubscribedError):
            await node.publish("a.b", b"x")


async def test_leaving_a_topic_that_a_pattern_matches_keeps_the_pattern_s_subscription(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("a.*") as messages:
            async with b.subscribe("a.b") as plain:
                await until(lambda: a.pubsub().peers("a.b") == [b.peer_id])
                await a.publish("a.b", b"1")
                assert await bodies(plain, 1) == [("a.b", b"1")]
            assert [(status.topic, status.by_pattern) for status in b.topics()] == [("a.*", True)]
            await a.publish("a.b", b"2")
            assert [body for _, body in await bodies(messages, 2)] == [b"1", b"2"]


async def test_a_pattern_is_no_topic(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("a.*"):
            await known(nodes, "a.*", b)
            for name in ("a.*", "a.>", ">", "*", "a.>.b"):
                with pytest.raises(ValueError, match="pattern"):
                    await a.publish(name, b"x", on_no_peers="ok")
                with pytest.raises(ValueError, match="pattern"):
                    await a.join(name)
        for name in ("a.>.b", ">.>", ".".join("*" * 17)):
            with pytest.raises(ValueError, match=r"last token|at most 16"):
                async with a.subscribe(name):
                    pass
        async with a.subscribe("a*"), a.subscribe("->"), a.subscribe("a.b*.c"):
            assert [status.by_pattern for status in a.topics()] == [False] * 3


async def test_a_publish_that_waits_for_a_first_peer_finds_a_pattern(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        assert (await a.publish("a.b", b"1", on_no_peers="queue")).queued
        await trio.sleep(3)
        async with b.subscribe("a.*") as messages:
            assert await bodies(messages, 1) == [("a.b", b"1")]


async def test_a_reliable_publish_counts_a_pattern_s_subscriber(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("a.*") as messages, trio.open_nursery() as nursery:
            await known(nodes, "a.*", b)
            published = await a.publish_reliably("a.b", b"1")
            nursery.start_soon(published.wait)
            assert await bodies(messages, 1) == [("a.b", b"1")]
            with trio.move_on_after(1):
                await anext(messages)
            await published.wait()
        assert published.acknowledged_by == (b.peer_id,)


async def test_a_pattern_hears_thousands_of_topics_through_one_mesh(autojump_clock):
    async with pubsub_nodes(3) as nodes:
        a, b, c = nodes
        async with b.subscribe("a.*", buffer_items=5_000) as messages, c.subscribe("a.*", buffer_items=5_000) as others:
            await known([a, b], "a.*", b)
            await known([a, c], "a.*", c)
            expected = [(f"a.{number}", b"x") for number in range(2_000)]
            for topic, body in expected:
                await a.publish(topic, body)
            assert await bodies(messages, 2_000) == await bodies(others, 2_000) == expected
            assert b.pubsub().mesh("a.*") == [c.peer_id]
            assert [node.pubsub().stats()["sizes"]["topics"] for node in nodes] == [1, 1, 1]


async def test_a_burst_to_a_pattern_is_checked_as_a_whole(autojump_clock):
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("a.*") as messages, b.subscribe(">") as others:
            await known(nodes, ">", b)
            for number in range(128):
                await a.publish("a.b", b"%d" % number)
            assert await bodies(messages, 128) == await bodies(others, 128)
            assert b.counters()["pubsub_batches_taken_whole"] > 0


async def test_a_reliable_publish_that_waits_for_a_subscription_comes_when_a_pattern_begins(autojump_clock):
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        await a.publish_reliably("a.b", b"1", [b.peer_id])
        await trio.sleep(100)
        async with b.subscribe("a.*") as messages:
            assert await bodies(messages, 1) == [("a.b", b"1")]
            assert b.counters()["delivery_links_ended_app_came"] == 1


async def test_patterns_are_bounded(autojump_clock: Clock) -> None:
    async with pubsub_nodes(1) as (node,):
        async with trio.open_nursery() as nursery:

            async def hold(pattern: str, *, task_status: trio.TaskStatus[None]) -> None:
                async with node.subscribe(pattern):
                    task_status.started()
                    await trio.sleep_forever()

            for number in range(32):
                await nursery.start(hold, f"a.{number}.*")
            with pytest.raises(TooManyTopicsError, match="32 patterns"):
                async with node.subscribe("b.*"):
                    pass
            async with node.subscribe("a.0.*"):  # one that is there
                pass
            nursery.cancel_scope.cancel()
        async with node.subscribe("b.*"):
            pass


async def test_the_public_network_has_names_only(autojump_clock: Clock) -> None:
    host = MemoryNetwork().host()
    async with Node.open(host=host, identity=host.identity, public_pubsub=True, outbox="memory") as node:
        with pytest.raises(ValueError, match="patterns match topics of realms"):
            async with node.subscribe("a.*", public=True):
                pass
        async with await node.join("a.*", public=True) as topic:
            assert topic.name == "a.*"


async def test_subscriptions_end_with_their_realm(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = nodes
        async with b.subscribe("a.*") as messages, a.subscribe("a.b"):
            await until(lambda: b.topics() != [])
            await b.leave_realm(None)
            with trio.fail_after(10), pytest.raises(StopAsyncIteration):
                await anext(messages)


@pytest.mark.parametrize("earlier", ["sensors.hall", "sensors.>", "sensors.*"])
async def test_a_pattern_gets_the_topics_that_its_node_has_joined_already(autojump_clock, earlier):
    async with pubsub_nodes(2) as nodes, nodes[1].subscribe(earlier) as first:
        sensor, reader = nodes
        await known(nodes, earlier, reader)
        await sensor.publish("sensors.hall", b"1")
        await bodies(first, 1)
        async with reader.subscribe("sensors.>") as second, reader.subscribe("alarms.>") as other:
            await sensor.publish("sensors.hall", b"2")
            assert await bodies(first, 1) == await bodies(second, 1) == [("sensors.hall", b"2")]
            await nothing_comes(second)
            await nothing_comes(other)


async def test_a_realm_packs_the_older_ids_of_its_duplicate_filter(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.gossipsub.state.router_state.RECENT_MAX", 8)
    async with pubsub_nodes(2) as (author, reader), reader.subscribe("sensors.*") as messages:
        await known([author], "sensors.*", reader)
        ids = [(await author.publish(f"sensors.{number}", b"")).id for number in range(40)]
        await bodies(messages, 40)
        assert all(reader.pubsub().has_seen(each) for each in ids)
        assert len(reader.pubsub()._router._core.seen.times) <= 8
