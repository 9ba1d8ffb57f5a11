"""A subscriber whose subscriptions have come gets publishes while the publisher's own stream to it is still opening."""

import pytest
import trio

from dep2p.errors import NoPeersSubscribedError, ProtocolNotSupportedError, StreamClosedError
from tests.node.pubsub.members import LooseMembers, bodies_of, delay_streams


async def until(condition):
    with trio.fail_after(5):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


async def begin_to_connect(members, nursery, reader, publisher, topic="level"):
    """Return when the publisher lists the reader."""
    nursery.start_soon(members.connect, reader, publisher)
    await until(lambda: reader.peer_id in publisher.pubsub().peers(topic))


def break_link(members, first, second):
    members.network.partition(first.peer_id, second.peer_id)
    for one, other in ((first, second), (second, first)):
        for connection in one.host.connections():
            if connection.peer == other.peer_id:
                connection.abort("the link has failed")


def is_open(publisher, reader):
    return publisher.pubsub()._links.known[reader.peer_id].stream is not None


@pytest.mark.parametrize("on_no_peers", ["error", "ok", "queue"])
async def test_concurrent_publishes_to_a_listed_subscriber_arrive_in_order(autojump_clock, monkeypatch, on_no_peers):
    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level") as messages, trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 0.5, to=reader)
            await begin_to_connect(members, nursery, reader, publisher)
            assert not is_open(publisher, reader)
            for number in range(10):
                nursery.start_soon(
                    lambda body: publisher.publish("level", body, on_no_peers=on_no_peers), bytes([number])
                )
                await trio.sleep(0.001)
            assert await bodies_of(messages) == [bytes([number]) for number in range(10)]


async def test_a_publish_raises_if_its_only_stream_fails_to_open(autojump_clock, monkeypatch):
    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level"), trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 0.5, to=reader, error=StreamClosedError("reset"))
            await begin_to_connect(members, nursery, reader, publisher)
            with pytest.raises(NoPeersSubscribedError, match="still connecting"):
                await publisher.publish("level", b"1", wait=False)
            with pytest.raises(NoPeersSubscribedError, match="no peer"), trio.fail_after(1):
                await publisher.publish("level", b"1")


async def test_a_publish_raises_if_the_subscriber_has_ended_its_stream_and_takes_none(autojump_clock, monkeypatch):
    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level"), trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 0.5, to=reader, error=ProtocolNotSupportedError("none"))
            await begin_to_connect(members, nursery, reader, publisher)
            publisher.pubsub()._links.known[reader.peer_id].inbound.clear()
            with pytest.raises(NoPeersSubscribedError), trio.fail_after(2):
                await publisher.publish("level", b"1")


@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize("fails", [False, True])
async def test_a_program_that_retries_gets_its_message_through_once(autojump_clock, monkeypatch, moves, fails):
    async def retry():
        while True:
            try:
                return await publisher.publish("level", b"1")
            except NoPeersSubscribedError:
                await trio.sleep(0.1)

    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level") as messages, trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 0.5, to=reader)
            nursery.start_soon(retry)
            await begin_to_connect(members, nursery, reader, publisher)
            if moves:  # as when a better connection comes
                neighbour = publisher.pubsub()._links.known[reader.peer_id]
                neighbour.is_moving = True
                neighbour.opening.cancel()
            await trio.sleep(0.25)
            if fails:
                break_link(members, publisher, reader)
                await trio.sleep(7)
                members.network.heal()
                await members.connect(reader, publisher)
            assert await bodies_of(messages) == [b"1"]
            async with publisher.subscribe("back"):
                assert reader.pubsub().peers("back") == [publisher.peer_id]


@pytest.mark.parametrize("fails", [False, True])
async def test_queued_publishes_outlast_a_connection_that_fails_as_it_opens(autojump_clock, monkeypatch, fails):
    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level") as messages, trio.open_nursery() as nursery:
            await publisher.publish("level", b"1", on_no_peers="queue")
            delay_streams(monkeypatch, 0.5, to=reader)
            await begin_to_connect(members, nursery, reader, publisher)
            await trio.sleep(0.25)
            await publisher.publish("level", b"2", on_no_peers="queue")
            if fails:
                break_link(members, publisher, reader)
                await trio.sleep(7)
                members.network.heal()
                await members.connect(reader, publisher)
            assert await bodies_of(messages) == [b"1", b"2"]


async def test_an_opening_stream_holds_up_no_other_subscriber_and_its_drops_are_counted(autojump_clock, monkeypatch):
    async with LooseMembers(0.01) as members:
        (publisher, slow), viewer = await members.pair(), await members.open()
        await members.connect(viewer, publisher)
        async with slow.subscribe("frames"), viewer.subscribe("frames") as frames, trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 8, to=slow)
            nursery.start_soon(bodies_of, frames, 30)
            await begin_to_connect(members, nursery, slow, publisher, "frames")
            with trio.fail_after(1):
                for _ in range(300):
                    await publisher.publish("frames", bytes(60_000))
            counters = publisher.pubsub().counters_by_name
            assert counters["messages_dropped_queue_full"] > 0
            break_link(members, publisher, slow)
            await trio.sleep(1)
            assert counters["messages_dropped_queue_full"] + counters["messages_dropped_peer_gone"] == 300
            nursery.cancel_scope.cancel()


async def test_a_first_publish_does_not_wait_for_a_member_that_reads_nothing(autojump_clock, monkeypatch):
    async with LooseMembers(0.01) as members:
        reader, busy = await members.pair()
        await members.connect(reader, busy)
        async with reader.subscribe("alarm") as messages:
            await trio.sleep(5)
            delay_streams(monkeypatch, 5, to=busy)
            script = await members.open(bootstrap=[members.hosts[each].listen_addrs()[0] for each in (reader, busy)])
            with trio.fail_after(1):
                await script.publish("alarm", b"fire")
            assert await bodies_of(messages) == [b"fire"]


@pytest.mark.parametrize("on_no_peers", ["error", "ok", "queue"])
async def test_a_leaf_goes_on_using_its_hub_while_its_stream_to_the_subscriber_opens(
    autojump_clock, monkeypatch, on_no_peers
):
    async with LooseMembers() as members:
        hub = await members.open()
        publisher, reader = [await members.open(leaf=True, bootstrap=members.hosts[hub].listen_addrs()) for _ in "ab"]
        async with reader.subscribe("level") as messages:
            await trio.sleep(5)
            await publisher.publish("level", b"1")
            delay_streams(monkeypatch, 8, to=reader)
            await members.connect(reader, publisher)
            reader.pubsub().add_neighbour(publisher.peer_id)
            await trio.sleep(1)
            assert reader.peer_id in publisher.pubsub()._router.opening
            with trio.fail_after(0.5):
                await publisher.publish("level", b"2", on_no_peers=on_no_peers)
            assert await bodies_of(messages, 1) == [b"1", b"2"]
            assert await bodies_of(messages, 15) == []


@pytest.mark.parametrize("fails", [False, True])
async def test_a_leaf_waits_for_the_stream_to_its_hub(autojump_clock, monkeypatch, fails):
    async with LooseMembers() as members:
        publisher, hub = await members.pair(leaf="publisher")
        async with hub.subscribe("level") as messages, trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 1, to=hub, error=StreamClosedError("reset") if fails else None)
            nursery.start_soon(members.connect, publisher, hub)
            await until(publisher.pubsub().hubs.connected)
            assert not is_open(publisher, hub)
            with pytest.raises(NoPeersSubscribedError):
                await publisher.publish("level", b"0", wait=fails)
            if not fails:
                await publisher.publish("level", b"1")
                assert await bodies_of(messages) == [b"1"]


async def test_a_node_that_stops_first_sends_what_waits_for_an_opening_stream(autojump_clock, monkeypatch):
    async with LooseMembers() as members:
        publisher, reader = await members.pair()
        async with reader.subscribe("level") as messages, trio.open_nursery() as nursery:
            delay_streams(monkeypatch, 0.5, to=reader)
            await begin_to_connect(members, nursery, reader, publisher)
            await publisher.publish("level", b"1", on_no_peers="ok")
            await publisher.pubsub().drain()
            assert is_open(publisher, reader)
            assert await bodies_of(messages) == [b"1"]
