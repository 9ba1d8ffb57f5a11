"""On libp2p's wire a burst is a series of RPCs. It takes one pass, with the outcome of single messages."""

from collections import deque
from itertools import pairwise

import pytest
import trio
import trio.testing

from dep2p import GossipParams, Node, Request, TopicMessage, Verdict
from dep2p.base.limits import Limits
from dep2p.gossipsub.codecs.libp2p import Libp2pCodec
from dep2p.gossipsub.messages.message_id import go_id
from dep2p.gossipsub.rpc import Rpc
from dep2p.host.interface import ByteStream
from dep2p.identity import Identity
from dep2p.node.pubsub.topic import Topic
from dep2p.node.pubsub.wire_formats import MESHSUB_1_2
from dep2p.types import peer_id_bytes
from tests.node.pubsub.nodes import host_of, pubsub_nodes, take, until
from tests.node.pubsub.public_setup import public_pair

Clock = trio.testing.MockClock
AUTHOR = Identity(bytes(range(32)))
OTHER = Identity(bytes(range(1, 33)))


def rpcs(numbers: range, *, author: Identity = AUTHOR, signer: Identity | None = None, topic: str = "chat") -> bytes:
    """Messages of an author that is no neighbour, each in an RPC."""
    codec = Libp2pCodec(peer_id_bytes(author.peer_id), (signer or author).sign, go_id, GossipParams())
    return b"".join(codec.frame_messages(codec.compose(topic, b"%d" % n, n.to_bytes(8)) for n in numbers))


def bodies(numbers: range) -> list[bytes]:
    return [b"%d" % number for number in numbers]


async def meshed(*nodes: Node) -> list[Topic]:
    topics = [await node.join("chat", public=True) for node in nodes]
    await until(lambda: all(topic.mesh() for topic in topics))
    return topics


async def stream_to(sender: Node, receiver: Node) -> ByteStream:
    await until(lambda: receiver.peer_id in [one.peer for one in host_of(sender).connections()])
    (connection,) = [one for one in host_of(sender).connections() if one.peer == receiver.peer_id]
    return await connection.open_stream(MESHSUB_1_2)


def whole(node: Node) -> int:
    return node.counters().get("public_pubsub_series_taken_whole", 0)


async def test_apps_see_a_series_as_they_see_single_messages(autojump_clock: Clock) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        numbers = range(7, 1_000, 3)
        async with topic.subscribe() as messages:
            (await stream_to(a, b)).write_nowait(rpcs(numbers))
            for number in numbers:
                message_id = peer_id_bytes(AUTHOR.peer_id) + number.to_bytes(8)
                expected = TopicMessage("chat", b"%d" % number, AUTHOR.peer_id, number, message_id, a.peer_id)
                assert await anext(messages) == expected
        assert whole(b) >= 5


@pytest.mark.parametrize("forged_at", [0, 1, 19])
async def test_a_forgery_in_a_series_costs_no_other_message(autojump_clock: Clock, forged_at: int) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        before, after = range(forged_at), range(forged_at + 1, 20)
        async with topic.subscribe() as messages:
            forged = rpcs(range(forged_at, forged_at + 1), signer=OTHER)
            (await stream_to(a, b)).write_nowait(rpcs(before) + forged + rpcs(after))
            assert await take(messages, 19) == bodies(before) + bodies(after)
            await trio.sleep(2)
            assert len(messages) == 0
        assert b.counters()["public_pubsub_rejected_invalid_signature"] == 1


@pytest.mark.parametrize("parts", [[range(10)] * 2, [range(64)] * 3, [range(40), range(20, 200)]], ids=repr)
async def test_a_message_that_comes_twice_is_delivered_once(autojump_clock: Clock, parts: list[range]) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        async with topic.subscribe() as messages:
            (await stream_to(a, b)).write_nowait(b"".join(map(rpcs, parts)))
            assert await take(messages, parts[-1].stop) == bodies(range(parts[-1].stop))
            await trio.sleep(2)
            assert len(messages) == 0


async def test_a_series_ends_where_author_or_topic_change(autojump_clock: Clock) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        async with topic.subscribe() as messages:
            elsewhere, claimed = rpcs(range(10, 20), topic="other"), rpcs(range(9), author=OTHER, signer=AUTHOR)
            sent = rpcs(range(10)) + elsewhere + rpcs(range(10), author=b.identity) + rpcs(range(20, 30)) + claimed
            (await stream_to(a, b)).write_nowait(sent)
            assert await take(messages, 20) == bodies(range(10)) + bodies(range(20, 30))
            await trio.sleep(2)
            assert len(messages) == 0
        assert b.counters()["public_pubsub_rejected_invalid_signature"] == 9


@pytest.mark.parametrize("validating_max", [16, 512])
async def test_a_validator_judges_each_message_of_a_series(autojump_clock: Clock, validating_max: int) -> None:
    async with pubsub_nodes(2, public_pubsub=True, limits=Limits(pubsub_validating_max=validating_max)) as (a, b):
        _, topic = await meshed(a, b)
        topic.add_validator(lambda message: Verdict.IGNORE if int(message.body) % 2 else Verdict.ACCEPT)
        async with topic.subscribe() as messages:
            (await stream_to(a, b)).write_nowait(rpcs(range(200)))
            assert await take(messages, 100) == bodies(range(0, 200, 2))


async def test_a_series_is_forwarded(autojump_clock: Clock) -> None:
    async with pubsub_nodes(3, public_pubsub=True) as nodes:
        *_, last = await meshed(*nodes)
        await trio.sleep(3)
        async with last.subscribe() as messages:
            (await stream_to(nodes[0], nodes[1])).write_nowait(rpcs(range(100)))
            assert await take(messages, 100) == bodies(range(100))
        assert whole(nodes[1])


@pytest.mark.long_except("2000")
@pytest.mark.parametrize("buffer_items", [100, 2_000])
async def test_a_series_does_not_outrun_a_prompt_reader(autojump_clock: Clock, buffer_items: int) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        async with topic.subscribe(buffer_items=buffer_items) as messages:
            (await stream_to(a, b)).write_nowait(rpcs(range(3_000)))
            assert await take(messages, 3_000) == bodies(range(3_000))


@pytest.mark.parametrize("end", ["close", "reset", "disconnect"])
async def test_a_series_outlives_its_stream(autojump_clock: Clock, end: str) -> None:
    async with public_pair() as (a, b):
        _, topic = await meshed(a, b)
        stream = await stream_to(a, b)
        async with topic.subscribe() as messages:
            stream.write_nowait(rpcs(range(250)))
            if end == "disconnect":
                await a.host.disconnect(b.peer_id)
            elif end == "reset":
                stream.reset()
            else:
                await stream.close()
            assert await take(messages, 250) == bodies(range(250))


async def test_many_strangers_get_no_more_signatures_in_a_step_than_the_validation_holds(autojump_clock: Clock) -> None:
    async with pubsub_nodes(9, public_pubsub=True, limits=Limits(pubsub_validating_max=128)) as (node, *strangers):
        topic = await node.join("chat", public=True)
        streams = [await stream_to(stranger, node) for stranger in strangers]
        await trio.sleep(2)
        async with topic.subscribe() as messages:
            for stranger, stream in zip(strangers, streams, strict=True):
                stream.write_nowait(rpcs(range(50), author=stranger.identity))
            counts = [0]

            class Steps(trio.abc.Instrument):
                def before_io_wait(self, timeout: float) -> None:
                    counts.append(len(messages))

            trio.lowlevel.add_instrument(Steps())
            await until(lambda: len(messages) == 400)
        assert whole(node) >= 2
        assert max(after - before for before, after in pairwise(counts)) <= 128 // 2 + 64


async def test_strangers_get_no_series_while_a_member_uses_the_node(autojump_clock: Clock) -> None:
    async def echo(request: Request) -> bytes:
        return request.body

    async with pubsub_nodes(2, public_pubsub=True) as (a, b):
        b.on_request("echo")(echo)
        _, topic = await meshed(a, b)
        stream = await stream_to(a, b)
        async with topic.subscribe() as messages:
            await a.request(b.peer_id, "echo", b"")
            stream.write_nowait(rpcs(range(20)))
            assert await take(messages, 20) == bodies(range(20))
            assert not whole(b)
            await trio.sleep(5)
            stream.write_nowait(rpcs(range(20, 40)))
            assert await take(messages, 20) == bodies(range(20, 40))
            assert whole(b) == 1


async def test_a_series_of_large_messages_ends_at_its_bytes(autojump_clock: Clock) -> None:
    codec = Libp2pCodec(peer_id_bytes(AUTHOR.peer_id), AUTHOR.sign, go_id, GossipParams())
    large = [codec.compose("chat", bytes(100_000), number.to_bytes(8)) for number in range(8)]
    async with public_pair() as (a, b):
        await meshed(a, b)
        payloads = deque(codec.encode(Rpc((message,)))[0] for message in large)
        b.pubsub(public=True)._shell.receive_series(a.peer_id, payloads, is_old=False)
        assert (len(payloads), whole(b)) == (6, 1)


@pytest.mark.real
async def test_a_publisher_that_leaves_after_its_burst_loses_nothing_over_tcp() -> None:
    listen = ["/ip4/127.0.0.1/tcp/0"]
    async with Node.open(listen=listen, public_pubsub=True) as a, Node.open(listen=listen, public_pubsub=True) as b:
        await a.host.dial(b.peer_id, b.listen_addrs())
        sender, topic = await meshed(a, b)
        sent = [b"%1000d" % number for number in range(200)]
        async with topic.subscribe() as messages:
            for body in sent:
                await sender.publish(body)
            await a.pubsub(public=True).drain()
            await a.host.disconnect(b.peer_id)
            assert await take(messages, 200, within_s=20) == sent
