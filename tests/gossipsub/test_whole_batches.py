"""A whole batch is its messages: the codec and the router treat both forms alike."""

import hmac
import random
from collections import defaultdict
from hashlib import sha256
from pathlib import Path

import cbor2
import pytest
from msgspec.structs import astuple

from dep2p.base.encoding.cbor import CborReader
from dep2p.errors import ProtocolError
from dep2p.gossipsub import reasons
from dep2p.gossipsub.codecs.realm import RealmCodec
from dep2p.gossipsub.codecs.realm_batch import BATCH_START, encode_batch, whole_batch_at
from dep2p.gossipsub.effects import Deliver, Effect, Lane, Send, Validate
from dep2p.gossipsub.events import (
    ConfigureTopic,
    Event,
    Join,
    Leave,
    Publish,
    RpcReceived,
    SetAppScore,
    SetBlacklist,
    SetDirect,
    Verdict,
)
from dep2p.gossipsub.headers import NO_HEADERS, message_headers
from dep2p.gossipsub.messages.message_cache import MessageCache
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import IHave, Prune, Rpc, RpcMessage
from dep2p.gossipsub.scoring.params import standard_scores
from tests.gossipsub.codec_realm_setup import AUTHOR, IDENTITY, KEY
from tests.gossipsub.network import connect, identity, make_router, message_from, peer, run_until

SEQNO = 1_700_000_000_000_000_000


def codec(*, key: bytes = KEY) -> RealmCodec:
    return RealmCodec(AUTHOR, IDENTITY.sign, key, GossipParams(), sign_batch_max=256)


def signed(by: RealmCodec, bodies: list[bytes]) -> list[RpcMessage]:
    made = [by.compose("chat", body, (SEQNO + number).to_bytes(8)) for number, body in enumerate(bodies)]
    by.sign_waiting()
    return made


def single_forms(messages) -> list[bytes]:
    """Encode a batch as version 1.0 does, from the specification and without the codec."""
    inner = [[AUTHOR, int.from_bytes(each.seqno), each.topic, each.data] for each in messages]
    for items, each in zip(inner, messages, strict=True):
        items += [dict(each.headers)] if each.headers else []
    covered = [b"dep2p-pubsub:" + cbor2.dumps(items) for items in inner]

    def tree(leaves):
        if len(leaves) == 1:
            return leaves[0], [[]]
        half = 1 << (len(leaves) - 1).bit_length() - 1
        (left, lefts), (right, rights) = tree(leaves[:half]), tree(leaves[half:])
        paths = [[*path, (0, right)] for path in lefts] + [[*path, (1, left)] for path in rights]
        return sha256(b"\x01" + left + right).digest(), paths

    root, paths = tree([sha256(one).digest() for one in covered] + [bytes(32)] * (len(covered) == 1))
    signature, forms = IDENTITY.sign(b"dep2p-pubsub-batch:" + root), []
    for items, one, path in zip(inner, covered, paths, strict=False):
        directions = sum(side << step for step, (side, _) in enumerate(path))
        proof = directions.to_bytes() + b"".join(sibling for _, sibling in path)
        forms.append(cbor2.dumps([items, signature, hmac.digest(KEY, one, "sha256")[:16], proof]))
    return forms


def payload_of(bodies: list[bytes], key: bytes = KEY) -> bytes:
    return b"".join(encode_batch(signed(codec(key=key), bodies)))


def mixed(by: RealmCodec) -> tuple[RpcMessage, ...]:
    made = by.compose_all(SEQNO, ["chat", "news"], [b"a", b"b"], [NO_HEADERS, message_headers({"n": 1})])
    by.sign_waiting()
    return made


def test_a_mixed_batch_is_that_of_the_specification_and_separates() -> None:
    block = (Path(__file__).parents[2] / "docs/spec/pubsub.md").read_text().partition("(key 10)\n")[2]
    payload, reader = bytes.fromhex(block.partition("\n\n")[0]), codec()
    assert payload == b"".join(encode_batch(mixed(codec()))) == cbor2.dumps(cbor2.loads(payload), canonical=True)
    came = reader.batches.decode(payload)
    reader.batches.separate(came)
    assert [each.wire for each in came] == single_forms(mixed(codec()))


@pytest.mark.parametrize(
    ("data", "topics", "headers"),
    [
        ([b""] * 257, [b"t"], [b""]),
        ([b""] * 3, [b"t", b"u"], [b""]),
        ([b""] * 2, [b"t", b""], [b""]),
        ([b""] * 2, [b"t" * 257], [b""]),
        ([b""] * 2, [b"t"], [message_headers({"a": bytes(256)}).encoded]),
        ([b""], [b"\xff"], [b""]),
        ([b""], [b"t"], []),
        ([b""], [b"t"], [b"\xa0"]),
        ([b""], [b"t"], [b"\xa1\x01\x01\x00"]),
        ([bytes(2**20)], [b"t"], [b"\xa1\x01\x01"]),
    ],
)
def test_a_mixed_batch_with_a_wrong_column_is_refused(data, topics, headers) -> None:
    def decoded(*columns):
        parts = [AUTHOR, SEQNO, bytes(64), bytes(16)]
        for values in columns:
            parts += [b"".join(len(each).to_bytes(4) for each in values), b"".join(values)]
        return codec().batches.decode(cbor2.dumps({10: parts}))

    assert len(decoded([b""] * 256, [b"t" * 256], [b"\xa1\x01\x01"])) == 256
    with pytest.raises(ProtocolError):
        decoded(data, topics, headers)


def test_a_separated_batch_is_byte_for_byte_what_version_1_0_sends() -> None:
    rng = random.Random(1)
    for count in range(1, 65):
        bodies = [bytes(65_536), *(rng.randbytes(rng.choice((0, 23, 24, 255, 256))) for _ in range(count - 1))]
        reader = codec()
        came = reader.batches.decode(payload_of(bodies))
        assert reader.is_authentic_batch(came)
        reader.batches.separate(came)
        sent = signed(codec(), bodies)
        assert [each.id for each in came] == [each.id for each in sent]
        assert [each.wire for each in came] == single_forms(sent)
        assert not any(map(reader.authenticate, came))


def test_no_changed_or_missing_byte_passes_in_either_form() -> None:
    true, reader = payload_of([b"a", b"", b"bc"]), codec()
    for at in range(len(BATCH_START), len(true)):
        with pytest.raises(ProtocolError):
            reader.batches.decode(true[:at])
        try:
            came = reader.batches.decode(true[:at] + bytes((true[at] ^ 1,)) + true[at + 1 :])
        except ProtocolError:
            continue
        assert not reader.is_authentic_batch(came)
        reader.batches.separate(came)
        assert all(map(reader.authenticate, came))


def test_a_node_gives_no_mac_to_the_batch_of_a_stranger() -> None:
    reader = codec()
    came = reader.batches.decode(payload_of([b"a", b"b"], key=bytes(32)))
    reader.batches.separate(came)
    assert [reader.authenticate(each) for each in came] == [reasons.INVALID_MAC] * 2


@pytest.mark.parametrize(
    ("seqno", "sizes", "data_bytes"),
    [
        (SEQNO, [], 0),
        (SEQNO, [0] * 65, 0),
        (SEQNO, [1, 1], 3),
        (SEQNO, [2**20 + 1], 2**20 + 1),
        (2**32 - 1, [0], 0),
        (2**64 - 1, [0, 0], 0),
    ],
)
def test_a_batch_out_of_bounds_is_refused(seqno: int, sizes: list[int], data_bytes: int) -> None:
    packed = b"".join(size.to_bytes(4) for size in sizes)
    with pytest.raises(ProtocolError):
        codec().batches.decode(
            cbor2.dumps({9: [AUTHOR, seqno, "chat", bytes(64), bytes(16), packed, bytes(data_bytes)]})
        )


@pytest.mark.parametrize("odd", ["topic", "headers"])
def test_messages_that_differ_share_a_signature_and_each_has_a_proof(odd: str) -> None:
    ours = codec()
    first = ours.compose("chat", b"a", SEQNO.to_bytes(8))
    parts = ("other" if odd == "topic" else "chat", b"b", (SEQNO + 1).to_bytes(8))
    second = ours.compose_with_headers(*parts, message_headers({"a": 1})) if odd == "headers" else ours.compose(*parts)
    ours.sign_waiting()
    assert first.batch is not None and first.signature == second.signature
    assert ours.authenticate(ours.decode(ours.encode_message(second)).messages[0]) is None


@pytest.mark.parametrize("has_headers", [False, True])
@pytest.mark.parametrize(("topic", "size"), [("é", 0), ("t" * 23, 23), ("t" * 24, 24), ("t", 256)])
def test_the_reader_of_a_lone_message_accepts_only_what_the_general_one_does(topic, size, has_headers) -> None:
    ours, headers = codec(), message_headers({"a": 1}) if has_headers else NO_HEADERS
    true = ours.encode_message(*ours.compose_all(SEQNO, [topic], [bytes(size)], [headers]))
    assert ours._lone_message(true) is not None
    for at, byte in enumerate(true):
        changes = [b"", b"\0", *(bytes([(byte + step) % 256]) for step in (-1, 0, 1, 128))]
        for payload in (true[:at], *(true[:at] + change + true[at + 1 :] for change in changes)):
            if (quick := ours._lone_message(payload)) is not None:
                assert astuple(quick) == astuple(*ours._decode_map(CborReader(payload)).messages)


def test_only_all_messages_in_their_order_go_as_a_batch() -> None:
    a, b, c = signed(codec(), [b"a", b"b", b"c"])
    other_c = signed(codec(), [b"a", b"b", b"other"])[2]
    assert whole_batch_at([c, a, b, c, a], 1) == [a, b, c]
    assert not any(whole_batch_at(run, 0) for run in ([a, b], [b, c], [a, c, b], [a, b, other_c]))


@pytest.mark.parametrize("is_own", [False, True])
def test_the_cache_keeps_and_evicts_the_messages_of_a_batch_one_by_one(is_own: bool) -> None:
    batch = signed(codec(), [bytes(size) for size in range(1, 6)])
    cache = MessageCache(1, 1, items_max=6, bytes_max=100)
    if is_own:
        for message in batch:
            cache.put_own(message, "chat")
    else:
        cache.put_all(batch, "chat")
        assert batch[0].id in cache
    for gone in range(6):
        cache.put_own(message_from(1, gone, "chat", b""), "chat")
        assert [cache.get(message.id) for message in batch] == [*[None] * gone, *batch[gone:]]
        assert cache.get(batch[-1].id) is not batch[-1], "the batch is folded"
        assert cache.payload_bytes == sum(len(message.data) for message in batch[gone:])


def test_the_cache_keeps_a_proof_only_in_the_encoding_and_sends_the_same_bytes():
    cache, author, messages = MessageCache(5, 3, items_max=100, bytes_max=10_000), codec(), []
    for number in range(5):
        messages.append(author.compose(f"t.{number}", b"x", (2**60 + number).to_bytes(8)))
    author.sign_waiting()
    author.batches.separate(messages)
    for message in messages:
        cache.put(message, "t.*")
    cache.put_own(author.compose("t.5", b"x", (2**60 + 5).to_bytes(8)), "t.*")
    kept = tuple(cache.get(message.id) for message in messages)
    assert all(message.proof for message in messages) and not any(message.proof for message in kept)
    assert author.encode(Rpc(kept)) == author.encode(Rpc(tuple(messages)))


def router_of(seed: int, messages: tuple[RpcMessage, ...]) -> Router:
    """A router to which some of the things have happened that bear on these messages."""
    rng = random.Random(seed)
    flood, emit, tell = (rng.random() < 0.1 for _ in range(3))
    params = GossipParams(
        flood_publish=flood, emit_self=emit, idontwant_on_publish=tell, publish_burst=rng.choice((1, 9))
    )
    router = make_router(is_external=True, scores=standard_scores(), params=params)
    router.handle(Join("t"), 0)
    for number in range(1, rng.randint(2, 8)):
        connect(router, number, 0, "t")
    ids = tuple(message.id for message in messages)
    events: list[Event] = [
        Publish("t", b""),
        RpcReceived(peer(2), Rpc(idontwant=(*ids[1:3], message_from(0, 1_001).id))),
        RpcReceived(peer(4), Rpc(idontwant=ids)),
        RpcReceived(peer(2), Rpc(ihave=(IHave("t", ids),))),
        RpcReceived(peer(2), Rpc(messages[2:3])),
        RpcReceived(peer(2), Rpc(prune=(Prune("t"),))),
        SetDirect(peer(5), True),
        SetAppScore(peer(1), -1e9),
        SetBlacklist(peer(3), identity(3), True),
        ConfigureTopic("t", inline=lambda _peer, _message: Verdict.IGNORE),
        Join("t", deliver=False),
        Leave("t"),
    ]
    for event in events:
        if rng.random() < 0.12:
            router.handle(event, 0)
    if rng.random() < 0.1:
        router.mark_seen(ids[-1], 0)
    return router


def outcome(router: Router, effects: list[Effect]) -> object:
    sent: dict[tuple[str, Lane], list[bytes]] = defaultdict(list)
    for effect in effects:
        if isinstance(effect, Send):
            for to in effect.peers:
                sent[to, effect.lane] += [*(message.id for message in effect.rpc.messages), *effect.rpc.idontwant]
    return sent, router.sizes(), run_until(router, 5), router.scores(), router.counters()


def test_the_router_does_for_a_whole_batch_what_it_does_for_each_message() -> None:
    passed = 0
    for seed in range(300):
        batch = tuple(message_from((0, 1, 3, 3, 9)[seed % 5], number, data=bytes(400 * number)) for number in range(5))
        whole, single = router_of(seed, batch), router_of(seed, batch)
        asked = [each for each in single.receive(peer(1), Rpc(batch), 0) if isinstance(each, Validate)]
        effects = [effect for each in asked for effect in single.verdict(each.ticket, Verdict.ACCEPT, 0)]
        delivered = tuple(effect.message for effect in effects if isinstance(effect, Deliver))
        assert whole.inbound.would_validate_all(peer(1), batch) == (delivered == batch), seed
        if delivered == batch:
            passed += 1
            assert outcome(whole, whole.inbound.accept_all(peer(1), batch, 0)) == outcome(single, effects), seed
    assert 50 < passed < 250


def test_a_publish_at_once_is_the_publish_event_or_nothing() -> None:
    passed, others = 0, (message_from(9, 1),)
    for seed in range(300):
        short, long = router_of(seed, others), router_of(seed, others)
        data = bytes(1_024 if seed % 10 else 2**20 + 1)
        if (done := short.publisher.publish_at_once("t", data, 0)) is not None:
            passed += 1
            assert long.handle(Publish("t", data), 0) == [done, Send(done.peers, Rpc((done.message,)), Lane.MESSAGE)]
        assert outcome(short, []) == outcome(long, []), seed
    assert 50 < passed < 250
