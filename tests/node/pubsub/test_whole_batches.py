"""Bursts travel as whole batches, and as single messages wherever a node needs these."""

import pytest
import trio
import trio.testing

from dep2p import GossipParams, TopicMessage, Verdict
from dep2p.base.limits import Limits
from dep2p.protocols.rights.seal_mark import MARK
from tests.node.pubsub.floods_setup import member_at
from tests.node.pubsub.hub_changes_setup import open_site
from tests.node.pubsub.nodes import joined, pubsub_nodes, take
from tests.node.pubsub.topologies_setup import publish, read_all, realm_of
from tests.node.pubsub.whole_batches_setup import frames

Clock = trio.testing.MockClock


def bodies(numbers: range) -> list[bytes]:
    return [b"%d" % number for number in numbers]


async def test_a_burst_stays_whole_and_apps_see_what_the_publisher_was_told(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = await joined(nodes)
        async with b.subscribe() as messages:
            results = [await a.publish(bytes(3_000)) for _ in range(640)]
            for result in results:
                author = nodes[0].peer_id
                assert await anext(messages) == TopicMessage(
                    "chat", bytes(3_000), author, result.seqno, result.id, author
                )
        assert nodes[1].counters()["pubsub_batches_taken_whole"] == 10


async def test_a_node_forwards_a_batch_whole(autojump_clock: Clock) -> None:
    async with pubsub_nodes(3) as nodes:
        *_, last = await joined(nodes)
        _, stream, _ = await member_at(nodes[0], nodes[1])
        async with last.subscribe() as messages:
            stream.write_nowait(frames(nodes[0], range(100)))
            assert await take(messages, 100) == bodies(range(100))
        assert nodes[2].counters().get("pubsub_batches_taken_whole", 0) == 2


@pytest.mark.parametrize("forged", ["mac", "signature"])
async def test_a_forged_batch_costs_its_sender_and_keeps_no_true_one_out(autojump_clock: Clock, forged: str) -> None:
    async with pubsub_nodes(3) as nodes:
        *_, topic = await joined(nodes)
        streams = [(await member_at(sender, nodes[2]))[1] for sender in nodes[:2]]
        async with topic.subscribe() as messages:
            streams[0].write_nowait(frames(nodes[0], range(3), forged=forged))
            await trio.sleep(0.1)
            streams[1].write_nowait(frames(nodes[0], range(3)))
            assert await take(messages, 3) == bodies(range(3))
        assert nodes[2].counters()[f"pubsub_rejected_invalid_{forged}"] == 3
        assert topic.scores()[nodes[0].peer_id] < 0


async def test_batches_overtake_no_single_message_and_soon_pass_whole_again(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2) as nodes:
        _, topic = await joined(nodes)
        _, stream, _ = await member_at(*nodes)
        async with topic.subscribe() as messages:
            stream.write_nowait(frames(nodes[0], range(1)) + frames(nodes[0], range(1, 1_921)) * 2)
            assert await take(messages, 1_921) == bodies(range(1_921))
            await trio.sleep(1)
            assert len(messages) == 0
        assert nodes[1].counters()["pubsub_batches_taken_whole"] >= 20


@pytest.mark.long_except("200")
@pytest.mark.parametrize("buffer_items", [100, 200, 2_000])
async def test_batches_do_not_outrun_a_prompt_reader(autojump_clock: Clock, buffer_items: int) -> None:
    async with pubsub_nodes(2) as nodes:
        _, topic = await joined(nodes)
        _, stream, _ = await member_at(*nodes)
        async with topic.subscribe(buffer_items=buffer_items) as messages:
            stream.write_nowait(frames(nodes[0], range(3_200)))
            assert await take(messages, 3_200) == bodies(range(3_200))


async def test_a_validator_judges_each_message_of_a_batch(autojump_clock: Clock) -> None:
    async with pubsub_nodes(3) as nodes:
        _, judging, last = await joined(nodes)
        judging.add_validator(lambda message: Verdict.IGNORE if int(message.body) % 2 else Verdict.ACCEPT)
        _, stream, _ = await member_at(nodes[0], nodes[1])
        async with last.subscribe() as messages:
            stream.write_nowait(frames(nodes[0], range(10)))
            assert await take(messages, 5) == bodies(range(0, 10, 2))


async def test_a_batch_above_the_bound_of_the_validation_loses_no_message(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2, limits=Limits(pubsub_validating_max=16)) as nodes:
        a, b = await joined(nodes)
        b.add_validator(lambda _message: Verdict.ACCEPT)
        async with b.subscribe() as messages:
            for body in bodies(range(200)):
                await a.publish(body)
            assert await take(messages, 200) == bodies(range(200))


async def test_gossip_brings_the_messages_of_batches_that_a_node_has_missed(autojump_clock: Clock) -> None:
    async with pubsub_nodes(2, pubsub_params=GossipParams(d=0, d_lo=0, d_hi=0, d_score=0, d_out=0)) as nodes:
        first = await nodes[0].join("chat")
        for body in bodies(range(150)):
            await first.publish(body, on_no_peers="ok")
        async with nodes[1].subscribe("chat") as messages:
            assert sorted(await take(messages, 150), key=int) == bodies(range(150))


async def test_the_batch_of_a_removed_author_reaches_no_app(autojump_clock: Clock) -> None:
    async with pubsub_nodes(3) as nodes:
        topic, *_ = await joined(nodes)
        _, stream, _ = await member_at(nodes[1], nodes[0])
        before, after = (frames(nodes[0], numbers, author=nodes[2].identity) for numbers in (range(3), range(3, 6)))
        async with topic.subscribe() as messages:
            stream.write_nowait(before)
            assert await take(messages, 3) == bodies(range(3))
            await nodes[0].governance().remove(nodes[2].peer_id)
            stream.write_nowait(after)
            await trio.sleep(5)
            assert len(messages) == 0
        assert nodes[0].counters()["pubsub_messages_dropped_author_shut_out"] == 3


@pytest.mark.parametrize("sent", [[MARK + b"a", MARK + b"b"], [MARK + b"a", b"b"], [b"a", MARK + b"b"]])
async def test_the_sealed_messages_of_a_batch_are_opened(autojump_clock: Clock, sent: list[bytes]) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = await joined(nodes)
        async with b.subscribe() as messages:
            for body in sent:
                await a.publish(body)  # a node seals a body that begins with the mark
            assert await take(messages, 2) == sent


@pytest.mark.parametrize("forged", ["", "mac", "signature"])
async def test_a_message_over_the_limit_takes_no_other_of_its_batch_along(autojump_clock: Clock, forged: str) -> None:
    async with pubsub_nodes(2, pubsub_params=GossipParams(message_bytes_max=1 + len(forged))) as nodes:
        _, topic = await joined(nodes)
        _, stream, _ = await member_at(*nodes)
        async with topic.subscribe() as messages:
            stream.write_nowait(frames(nodes[0], range(-1, 11), forged=forged))  # the first and the last are too long
            await trio.sleep(1)
            assert await take(messages, len(messages)) == ([] if forged else bodies(range(10)))
        assert nodes[1].counters()["quota_refused_message_size"] == 1


@pytest.mark.long_except("none")
@pytest.mark.parametrize("fault", ["none", "silent link", "closed link", "author dies"])
async def test_neighbours_of_an_author_forward_its_bursts_only_to_one_that_misses_them(autojump_clock, fault):
    async with open_site() as site:
        author, *readers = await realm_of(site, 9)
        got, numbers = await read_all(site, readers), iter(range(10_000))

        async def bursts(*sizes, pause_s=0.4):
            for size in sizes:
                for _ in range(size):
                    await author.publish("flow", b"%d" % next(numbers))
                await trio.sleep(pause_s)

        def duplicates():
            return sum(each.counters()["pubsub_router_duplicates"] for each in readers)

        await bursts(*[20] * 6)
        before = duplicates()
        await bursts(70, pause_s=0.01)  # a lone message is held only behind a batch, which a heartbeat would end
        await bursts(1, 20, 3)
        assert duplicates() == before
        if fault != "none":
            site.network.partition(author.peer_id, readers[-1].peer_id)
        if fault == "closed link":
            await author.host.disconnect(readers[-1].peer_id)
        await bursts(20, 1, 20)
        if fault == "author dies":
            author.host.kill()
        await trio.sleep(4)
        assert list(got.values()) == [list(range(next(numbers)))] * len(readers)
        if fault == "closed link":  # the others no longer wait for its receipts
            await trio.sleep(40)
            await bursts(20)
            assert got[readers[-1]] == got[readers[0]]


async def test_an_author_keeps_its_connections_to_a_few_subscribers_while_it_publishes(autojump_clock):
    async with open_site() as site:
        author, reader, *_ = (each for each in (await realm_of(site, 11))[1:] if not each.pubsub().hubs.is_hub)
        await site.read(reader, "flow")
        await author.connect(reader.host.addr)
        await publish([author], range(50))
        assert author.host.connections(reader.peer_id)
