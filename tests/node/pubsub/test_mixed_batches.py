"""A batch holds any topics and headers of one author, and a lone message waits for nothing."""

from collections import Counter

import pytest
import trio

from dep2p import GossipParams, Lagged, Limits, SealedNames, Verdict
from dep2p.errors import MessageTooLargeError, NoPeersSubscribedError, PublishRefusedError
from dep2p.gossipsub.codecs import realm
from dep2p.gossipsub.codecs.realm_batch import BatchCodec
from dep2p.gossipsub.headers import NO_HEADERS, message_headers
from dep2p.protocols.rights.seal_mark import MARK
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.pubsub.fleet import open_fleet
from tests.node.pubsub.floods_setup import member_at
from tests.node.pubsub.nodes import joined, pubsub_nodes, take
from tests.node.pubsub.whole_batches_setup import frames
from tests.node.realm.rights.certificates import certify

HEADERS = (NO_HEADERS, message_headers({"unit": "°C"}), message_headers(None, {12: 1, 14: "lamp"}))


def readings(count, kinds="a"):
    return [(f"{kinds[n // 3 % len(kinds)]}.é{n % 50}", b"%d" % n, HEADERS[n % 3]) for n in range(count)]


async def publish(node, messages):
    return await node.pubsub().publish_batch(*zip(*messages, strict=True))


async def read(subscription, count):
    found = []
    with trio.fail_after(60):
        while len(found) < count:
            found += await subscription.next_batch()
    return [(each.topic, each.body, each.headers) for each in found]


@pytest.fixture
def verified(monkeypatch):
    calls, is_signed = [], realm._is_signed
    monkeypatch.setattr(realm, "_is_signed", lambda *given: calls.append(given) or is_signed(*given))
    return calls


async def test_256_readings_are_one_batch_and_reach_local_and_remote_readers(autojump_clock, verified):
    async with pubsub_nodes(2) as (a, b), a.subscribe("a.*") as near, b.subscribe("a.*") as far:
        await trio.sleep(2)
        sent = [*readings(511), ("a.sealed", MARK + b"x", NO_HEADERS)]
        assert await publish(a, sent) == {}
        assert await read(near, 512) == await read(far, 512) == sent
        assert not verified
        assert b.counters().get("pubsub_batches_taken_whole", 0) == 2


async def test_each_member_gets_only_its_topics_of_a_batch(autojump_clock):
    async with pubsub_nodes(3) as (a, b, c):
        async with b.subscribe("a.*") as first, b.subscribe("b.*") as second, c.subscribe("b.*") as other:
            await trio.sleep(2)
            sent = readings(120, "ab")
            await publish(a, sent)
            for subscription, kind in ((first, "a"), (second, "b"), (other, "b")):
                assert await read(subscription, 60) == [each for each in sent if each[0][0] == kind]
        assert not any("not_joined" in name for name in c.counters())


async def test_a_message_that_fails_stops_no_other_of_its_batch(autojump_clock):
    async with pubsub_nodes(2, limits=Limits(message_bytes_max=65_536)) as (a, b), b.subscribe("a.*") as far:
        (await a.join("a.judged")).add_validator(lambda _message: Verdict.REJECT)
        await trio.sleep(2)
        sent, wanted = readings(40), {}
        for at, topic, size, error in [
            (3, "a.big", 65_537, MessageTooLargeError),
            (8, "nobody", 1, NoPeersSubscribedError),
            (9, "nobody", 1, NoPeersSubscribedError),
            (14, "a." + "x" * 2_000, 1, ValueError),
            (20, "a.*", 1, ValueError),
            (30, "a.judged", 1, PublishRefusedError),
            (31, "a.judged", 1, PublishRefusedError),
        ]:
            sent[at], wanted[at] = (topic, bytes(size), NO_HEADERS), error
        assert {at: type(error) for at, error in (await publish(a, sent)).items()} == wanted
        assert await read(far, 33) == [each for at, each in enumerate(sent) if at not in wanted]


@pytest.mark.parametrize(
    "limits", [Limits(pubsub_out_items_max=10), Limits(pubsub_publish_per_s=100, pubsub_publish_burst=300)]
)
async def test_a_batch_waits_at_a_limit_and_loses_nothing(autojump_clock, limits):
    async with pubsub_nodes(2, limits=limits) as (a, b), b.subscribe("a.*") as far:
        await trio.sleep(2)
        assert await publish(a, readings(400)) == {}
        assert await read(far, 400) == readings(400)
        assert ("pubsub_publishes_delayed_rate" in a.counters()) == bool(limits.pubsub_publish_per_s)


async def test_a_large_buffer_drops_exactly_what_exceeds_it(autojump_clock):
    async with pubsub_nodes(1) as (a,), a.subscribe("a.*", buffer_items=8_200) as near:
        await publish(a, readings(8_500))
        assert await near.next_batch() == Lagged(300)
        assert await read(near, 8_200) == readings(8_500)[300:]


async def test_a_batch_counts_as_handled_when_its_reader_asks_again(autojump_clock):
    async with pubsub_nodes(1) as (a,), a.subscribe("a.*") as near:
        handled = []
        a.pubsub().reliable._programs.seats.verdicts.handled = handled.extend
        await publish(a, readings(5))
        batch = await near.next_batch()
        assert len(batch) == 5 and not handled
        with trio.move_on_after(1):
            await near.next_batch()
        assert handled == [each.id for each in batch]


@pytest.mark.parametrize(("members", "checks"), [(2, 0), (3, 2)])
async def test_a_message_straight_from_its_author_is_verified_only_if_others_want_it(
    autojump_clock, verified, members, checks
):
    async with pubsub_nodes(members) as nodes:
        a, b, *_ = await joined(nodes)
        async with b.subscribe() as messages:
            await a.publish({"celsius": 21})
            assert await take(messages, 1) == [b'{"celsius":21}']
            await trio.sleep(10)
        assert len(verified) == checks


@pytest.mark.parametrize("count", [1, 20])
async def test_gossip_passes_on_no_message_whose_author_signed_it_wrongly(autojump_clock, count):
    async with pubsub_nodes(3, pubsub_params=GossipParams(d=0, d_lo=0, d_hi=0, d_score=0, d_out=0)) as (a, b, c):
        async with b.subscribe("chat") as first:
            await trio.sleep(2)
            _, stream, _ = await member_at(a, b)
            stream.write_nowait(frames(c, range(1), forged="signature"))  # in the name of another author
            stream.write_nowait(frames(c, range(count), forged="signature", author=a.identity))
            stream.write_nowait(frames(c, range(count, 2 * count), author=a.identity))
            true = (await take(first, 2 * count))[count:]
            async with c.subscribe("chat") as late:
                await trio.sleep(10)
                assert sorted(await take(late, len(late))) == true
        counts = Counter(c.counters())
        assert counts["pubsub_rejected_invalid_signature"] == counts["pubsub_router_broken_promise"] == 0
        assert b.counters()["pubsub_rejected_invalid_signature"] == 1


async def test_copies_of_a_batch_are_not_opened_and_a_part_of_it_comes_only_once(autojump_clock, monkeypatch):
    opened, decode = [], BatchCodec.decode
    monkeypatch.setattr(BatchCodec, "decode", lambda *given: opened.append(given) or decode(*given))
    async with pubsub_nodes(2) as (a, b), b.subscribe("chat") as messages:
        await trio.sleep(2)
        _, stream, _ = await member_at(a, b)
        stream.write_nowait(frames(a, range(64)) * 3 + frames(a, range(5, 6)) + frames(a, range(60, 70)))
        await trio.sleep(1)
        came = await messages.next_batch()
        assert [int(each.body) for each in came] == list(range(70))
        assert len(opened) == 2
        assert all(b.pubsub().has_seen(each.id) for each in came)


@pytest.mark.long_except("0.0002-False-writes0")
@pytest.mark.parametrize(
    ("gap_s", "awaits_each", "writes"), [(0.000_2, False, range(120)), (0.002, False, [400]), (0.000_2, True, [400])]
)
async def test_only_a_fast_stream_of_publishes_waits_to_share_signatures(autojump_clock, gap_s, awaits_each, writes):
    async with pubsub_nodes(3, network=MemoryNetwork(latency_s=0.000_1)) as nodes:
        a, b, _ = await joined(nodes)
        async with b.subscribe() as messages:
            await trio.sleep(2)
            before, delayed = nodes[0].counters()["pubsub_writes"], 0
            for _ in range(200):
                await a.publish(b"x")
                await trio.sleep(gap_s)
                if awaits_each:
                    delayed += not len(messages)
                    await anext(messages)
            await take(messages, 0 if awaits_each else 200)
        assert nodes[0].counters()["pubsub_writes"] - before in writes
        assert delayed <= 4


async def test_rights_and_seals_apply_to_each_message_of_a_batch(autojump_clock):
    async with open_nodes(2, sealed=SealedNames(topics=["a.secret"])) as (a, b), b.subscribe("a.*") as far:
        certify(a, "publish:a.open,publish:a.secret,publish:a.withdrawn", at=[a])
        certify(a, "publish:a.open,publish:a.secret", at=[b])
        await trio.sleep(2)
        for third, failures in (("a.open", 0), ("a.denied", 20), ("a.withdrawn", 0)):
            sent = [(topic, b"plain", NO_HEADERS) for topic in ("a.open", "a.secret", third) * 20]
            assert len(await publish(a, sent)) == failures
            await trio.sleep(1)
            came = await far.next_batch()
            assert [(each.topic, each.body) for each in came] == [
                each[:2] for each in sent if each[0] in ("a.open", "a.secret")
            ]
            for each in came:
                on_wire = a.pubsub()._router._core.mcache.get(each.id).data
                assert (b"plain" in on_wire) == (each.topic == "a.open")


async def test_a_hub_gives_each_leaf_only_its_part_of_a_batch(autojump_clock):
    async with open_fleet(3) as fleet:
        author, whole, part = fleet.leaves
        async with whole.subscribe(">") as everything, part.subscribe("b.*") as some:
            await trio.sleep(2)
            for sender in (author, fleet.hubs[0]):
                assert await publish(sender, sent := readings(120, "ab")) == {}
                assert await read(everything, 120) == sent
                assert await read(some, 60) == [each for each in sent if each[0][0] == "b"]
        assert not any("not_joined" in name for name in part.counters())


async def test_a_leaf_sends_many_topics_as_one_batch_and_still_finds_those_that_nobody_reads(autojump_clock):
    async with open_fleet(2) as fleet:
        author, reader = fleet.leaves
        async with reader.subscribe("a.*") as far, author.subscribe("a.near") as near:
            await trio.sleep(2)
            sent = readings(256)
            for _ in range(2):  # the first publish to each topic asks the hub
                before = Counter(reader.counters())
                assert await publish(author, sent) == {}
                assert await read(far, 256) == sent
            assert (Counter(reader.counters()) - before)["pubsub_batches_taken_whole"] == 1
            sent[40], sent[80] = ("a.near", b"", NO_HEADERS), ("nobody", b"", NO_HEADERS)
            for _ in range(2):
                failed = await publish(author, sent)
                assert {at: type(error) for at, error in failed.items()} == {80: NoPeersSubscribedError}
                assert await read(far, 255) == sent[:80] + sent[81:]
                assert await read(near, 1) == [sent[40]]
