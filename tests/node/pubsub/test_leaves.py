"""Every way to send works to a leaf, from a leaf and between leaves, also after the loss of a hub."""

from contextlib import AsyncExitStack
from itertools import combinations

import pytest
import trio

from dep2p import Lagged, Limits, NoPeersSubscribedError, SealedNames
from dep2p.gossipsub.router import Router
from tests.node.delivery.log.log_setup import in_a_fleet
from tests.node.pubsub.fleet import open_fleet
from tests.node.pubsub.nodes import take, until
from tests.node.realm.rights.certificates import bodies, certify

SEALED = SealedNames(topics=["hr.>=member"], messages=["hr.>=member"])


async def echo(request):
    return request.body


async def request(sender, receiver, name):
    receiver.on_request(name)(echo)
    assert await sender.request(receiver.peer_id, name, b"x") == b"x"


async def request_any(sender, receiver, name):
    receiver.on_request(name, group="g")(echo)
    await trio.sleep(5)
    assert await sender.request_any(name, b"x") == b"x"


async def notify(sender, receiver, name):
    async with receiver.listen(name) as notes:
        await sender.notify(receiver.peer_id, name, b"x")
        assert (await anext(notes)).body == b"x"


async def stream(sender, receiver, name):
    @receiver.on_stream(name)
    async def _(accepted):
        await accepted.send(b"x")

    async with sender.stream(receiver.peer_id, name, b"") as opened:
        assert await opened.receive() == b"x"


async def session(sender, receiver, name):
    async def feed(served):
        await served.push(b"x")

    receiver.sessions.serve(name, feed)
    async with sender.sessions.open(receiver.peer_id, name) as opened:
        assert [push.body async for push in opened] == [b"x"]


async def send(sender, receiver, name):
    got = []

    @receiver.on_notify(name)
    async def _(note):
        got.append(note.body)

    await sender.send(receiver.peer_id, name, b"x")
    await until(lambda: got)
    assert got == [b"x"]


async def publish(sender, receiver, name):
    async with receiver.subscribe(f"{name}.>") as messages:
        await trio.sleep(0.1)
        await sender.publish(f"{name}.a", b"x")
        assert await take(messages, 1) == [b"x"]
        assert sender.topic_peers(f"{name}.a").peers == (receiver.peer_id,)
    await trio.sleep(0.1)
    with pytest.raises(NoPeersSubscribedError):
        await sender.publish(f"{name}.a", b"x")


async def queued_publish(sender, receiver, name):
    assert (await sender.publish(name, b"x", on_no_peers="queue")).queued
    async with receiver.subscribe(name) as messages:
        assert await take(messages, 1) == [b"x"]


async def reliable_publish(sender, receiver, name):
    async with receiver.subscribe(name) as messages:
        await trio.sleep(0.1)
        published = await sender.publish_reliably(name, b"x")
        assert list(published.missing) == [receiver.peer_id]
        assert await bodies(messages) == [b"x"]
        await published.wait()


async def gather(sender, receiver, name):
    async with receiver.subscribe(name) as questions:
        await trio.sleep(0.1)
        async with sender.gather(name, b"?", quorum=1) as answers:
            await (await anext(questions)).reply(b"x")
            assert [answer.body async for answer in answers] == [b"x"]
            assert answers.asked == (receiver.peer_id,)


async def queue(sender, receiver, name):
    await receiver.queues.of().create(name)
    await trio.sleep(5)
    found = await sender.queues.find(name)
    async with found.consume(name, "app") as messages:
        await found.publish(name, b"x")
        assert (await anext(messages)).body == b"x"


async def history(sender, receiver, name):
    await receiver.queues.of().create(name, {"capture": f"{name}.>"})
    await trio.sleep(5)
    await (await sender.publish_reliably(f"{name}.a", b"x")).wait()
    async with sender.subscribe(f"{name}.a", last=True) as messages:
        assert await take(messages, 1) == [b"x"]


async def sealed(sender, receiver, name):
    await publish(sender, receiver, f"hr.{name}")
    await send(sender, receiver, f"hr.{name}")


WAYS = [
    sealed,
    request,
    request_any,
    notify,
    stream,
    session,
    send,
    publish,
    queued_publish,
    reliable_publish,
    gather,
    queue,
    history,
]


@pytest.mark.parametrize("way", WAYS)
async def test_a_way_to_send_works_with_leaves_before_and_after_the_loss_of_a_hub(autojump_clock, way):
    async with open_fleet(is_governed=True, sealed=SEALED) as fleet:
        one, other = fleet.leaves
        (server,) = [hub for hub in fleet.hubs if hub is not fleet.hub_of(one)]
        for phase in ("before", "after"):
            for index, ends in enumerate([(one, server), (server, one), (one, other)]):
                with trio.fail_after(60):
                    await way(*ends, f"{phase}{index}")
            if phase == "before":
                await fleet.lose_hub_of(one)
                await one.disconnect(other.peer_id)


async def test_a_subscription_outlives_its_hub_and_needs_no_connection_to_the_author(autojump_clock):
    async with open_fleet() as fleet, fleet.leaves[1].subscribe("t") as messages:
        author, reader = fleet.leaves
        await trio.sleep(0.1)
        await author.publish("t", b"1")
        assert await take(messages, 1) == [b"1"]
        await fleet.lose_hub_of(reader)
        await author.publish("t", b"2")
        assert await bodies(messages, 60) == [b"2"]
        assert not author.host.connections(reader.peer_id)


async def test_a_leaf_that_was_away_gets_reliable_publishes_and_a_count_of_the_others(autojump_clock):
    async with open_fleet() as fleet, fleet.leaves[1].subscribe("t") as messages:
        author, reader = fleet.leaves
        await trio.sleep(0.1)
        await author.publish("t", b"first")
        assert await take(messages, 1) == [b"first"]
        for node in (*fleet.hubs, author):
            fleet.network.partition(node.peer_id, reader.peer_id)
            await node.disconnect(reader.peer_id)
            await reader.disconnect(node.peer_id)
        await trio.sleep(20)
        await author.publish("t", b"lost", on_no_peers="ok")
        await author.publish_reliably("t", b"kept")
        await trio.sleep(20)
        fleet.network.heal()
        with trio.fail_after(200):
            items = [await anext(messages) for _ in range(2)]
        assert {getattr(item, "body", item) for item in items} == {b"kept", Lagged(1)}


async def test_leaves_share_a_group_without_connections_between_them(autojump_clock):
    async with open_fleet() as fleet:
        (one, other), sent = fleet.leaves, [b"%02d" % number for number in range(40)]
        async with one.subscribe("jobs", group="g") as first, other.subscribe("jobs", group="g") as second:
            await trio.sleep(10)
            for body in sent:
                await fleet.hubs[0].publish("jobs", body)
            shares = await bodies(first), await bodies(second)
            assert all(shares) and sorted(shares[0] + shares[1]) == sent
            assert not one.host.connections(other.peer_id)


async def test_a_subscriber_that_pauses_slows_the_author_through_the_hub(autojump_clock):
    async with open_fleet(limits=Limits(pubsub_out_items_max=256, pubsub_validating_max=64)) as fleet:
        author, reader = fleet.leaves

        async def burst():
            for _ in range(1_500):
                await author.publish("t", bytes(8_000))

        async with reader.subscribe("t", buffer_items=8, on_full="pause") as messages, trio.open_nursery() as nursery:
            await trio.sleep(0.1)
            nursery.start_soon(burst)
            await trio.sleep(5)
            assert len(await take(messages, 1_500)) == 1_500


async def test_a_topic_that_hubs_may_not_read_goes_around_them(autojump_clock):
    async with open_fleet() as fleet:
        author, reader = fleet.leaves
        for hub in fleet.hubs:
            certify(hub, "subscribe:other", at=[*fleet.hubs, author, reader])
        async with reader.subscribe("t") as messages:
            await trio.sleep(10)
            assert (await author.publish("t", b"x")).sent_to == (reader.peer_id,)
            assert await take(messages, 1) == [b"x"]


async def test_idle_subscribers_send_nothing_and_have_few_heartbeats(autojump_clock, monkeypatch):
    async with open_fleet(1) as fleet, fleet.leaves[0].subscribe("t"), fleet.hubs[0].subscribe("t"):
        nodes, beats, heartbeat = [*fleet.hubs, *fleet.leaves], [], Router._heartbeat
        await until(lambda: fleet.hubs[0].pubsub().peers("t"))
        await trio.sleep(10)
        monkeypatch.setattr(Router, "_heartbeat", lambda router, now: beats.append(heartbeat(router, now)))
        writes = [node.pubsub().counters()["writes"] for node in nodes]
        await trio.sleep(600)
        assert [node.pubsub().counters()["writes"] for node in nodes] == writes
        assert len(beats) < 10 * len(nodes)


async def test_full_members_that_are_not_connected_lose_nothing_with_one_of_their_hubs(autojump_clock):
    async with open_fleet(0) as fleet:
        nodes = [*fleet.hubs, *[await fleet.add() for _ in range(12)]]
        await trio.sleep(900)
        members = [node for node in nodes if not node.pubsub().hubs.is_hub]
        author, reader = next(
            pair for pair in combinations(members, 2) if not pair[0].host.connections(pair[1].peer_id)
        )
        async with reader.subscribe("t") as messages:
            await trio.sleep(0.1)
            fleet.network.find(author.pubsub().hubs.connected()[0]).kill()
            await author.publish("t", b"x")
            assert await bodies(messages) == [b"x"]


@pytest.mark.long
@in_a_fleet
async def test_a_new_leaf_lists_its_inviter_whichever_hub_it_dials(fleet):
    async with AsyncExitStack() as stack:
        for name in "abcde":
            await stack.enter_async_context(fleet.running(name))
        for number in range(8):
            async with fleet.running(f"leaf-{number}", is_leaf=True) as leaf:
                assert (fleet.hub.peer_id, "up") in [(each.peer, each.state) for each in leaf.members()]
