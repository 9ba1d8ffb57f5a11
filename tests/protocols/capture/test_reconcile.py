"""Range reconciliation finds exactly the missing keys, at a cost that follows the difference."""

import random

import msgspec
import pytest

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.reconcile import RangeSummary, Reconciliation, answer


def key_set(keys):
    made = KeySet(8)
    for key in keys:
        made.add(key, key[0])
    return made


def compare(own, other):
    comparison, missing, size = Reconciliation(own), [], 0
    while question := comparison.question():
        parts = answer(other, question)
        size += len(msgspec.msgpack.encode([question, parts]))
        missing += comparison.take(parts)
    return missing, size


@pytest.mark.long_except("0", "1")
@pytest.mark.parametrize("share", [0, 0.3, 0.6, 0.99, 1])
def test_the_missing_keys_come_in_order(share):
    rng = random.Random(1)
    keys = [rng.randbytes(8) for _ in range(4_000)]
    own, other = key_set(keys), key_set(keys[20:])
    lost = {key for key in keys if rng.random() >= share}
    for key in lost:
        own.discard(key)
    assert list(own.items()) == [(key, key[0]) for key in sorted(set(keys) - lost)]
    assert compare(own, other)[0] == sorted(lost - set(keys[:20]))


def test_the_cost_follows_the_difference():
    sizes = []
    for count in (2_000, 20_000):
        keys = [number.to_bytes(8) for number in range(count)]
        own, other = key_set(keys), key_set(keys)
        assert compare(own, other)[1] < 32
        for key in keys[:: count // 5]:
            own.discard(key)
        sizes.append(compare(own, other)[1])
    assert sizes[1] < 2 * sizes[0]


@pytest.mark.parametrize("part", [RangeSummary(b"", b"", 5, 5), RangeSummary(b"", b"", 1, 0, b"short")])
def test_a_malformed_answer_ends_the_comparison(part):
    with pytest.raises(ProtocolError):
        Reconciliation(KeySet(8)).take([part])
