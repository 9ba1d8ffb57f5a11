"""A set of keys that lives on disk answers as a sorted list does, through failed saves, evictions and restarts."""

from bisect import bisect_left
from hashlib import blake2b
from random import Random

import pytest

from dep2p.protocols.capture.key_set import KeySet, PageNeededError
from tests.node.history.capture.small_blocks import small_blocks


class StoredSet:
    def __init__(self):
        self.keys, self.pages, self.head, self.loads = KeySet(2), {}, None, 0

    def use(self, call, *arguments):
        while True:
            try:
                return call(self.keys, *arguments)
            except PageNeededError as needed:
                needed.supply(self.pages[needed.page])
                self.loads += 1

    def write(self):
        snapshot = self.keys.snapshot()
        self.pages = {page: raw for page, raw in (self.pages | snapshot.pages).items() if raw is not None}
        self.head = snapshot.head
        return snapshot


def compare(stored, model, bound):
    ordered = sorted(model)
    rank = bisect_left(ordered, bound)
    total = sum(int.from_bytes(blake2b(key, digest_size=8).digest()) for key in ordered[rank:])
    assert (len(stored.keys), stored.use(KeySet.rank, bound)) == (len(model), rank)
    assert stored.use(KeySet.fingerprint, rank, len(model)) == total % 2**64
    assert stored.use(KeySet.get, bound) == model.get(bound)
    if ordered[rank:]:
        assert stored.use(KeySet.key_at, rank) == ordered[rank]


def test_retries_of_a_save_do_not_grow():
    keys = KeySet(2)
    keys.stored(keys.snapshot())
    keys.add(b"ab")
    assert keys.snapshot().pages == keys.snapshot().pages


@pytest.mark.long_except("3")
@pytest.mark.parametrize("seed", range(4))
@small_blocks()
def test_random_changes_match_a_model_and_leave_no_page_behind(seed):
    rng, stored, model, on_disk = Random(seed), StoredSet(), {}, {}
    for step in range(1_500):
        key, chance = rng.randrange(300).to_bytes(2), rng.random()
        if chance < 0.01:
            stored.keys, model = KeySet(2, stored.head), dict(on_disk)
        elif chance < 0.03:
            stored.keys.snapshot()  # its write fails
        elif chance < 0.13:
            snapshot, on_disk = stored.write(), dict(model)
            stored.use(KeySet.add, key, model.setdefault(key, step))  # during the write
            if chance > 0.05:  # else its outcome is unknown
                stored.keys.stored(snapshot)
        elif chance < 0.2:
            gone = [each for each in sorted(model) if each >= key][:8]
            stored.use(KeySet.discard_all, gone)
            model = {each: value for each, value in model.items() if each not in gone}
        else:
            assert stored.use(KeySet.add, key, step) == (key not in model)
            model.setdefault(key, step)
        stored.keys.evict()
        compare(stored, model, rng.randrange(301).to_bytes(2))
    stored.write()
    stored.keys, stored.loads = KeySet(2, stored.head), 0
    late = stored.use(lambda keys: list(keys.with_values(range(1_000, 1_400))))
    assert late == [each for each in sorted(model.items()) if 1_000 <= each[1] < 1_400]
    assert stored.use(lambda keys: list(keys.items())) == sorted(model.items())
    assert stored.loads == len(stored.pages)
