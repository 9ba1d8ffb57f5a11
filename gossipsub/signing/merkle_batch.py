"""One signature for several messages of one author: a Merkle tree over them, its root signed, a proof in each message.

Every message stays verifiable on its own, by every receiver and in any order, as with a signature of its own.
A receiver of several messages of one batch verifies their signature once. Why: docs/design/pubsub.md.
"""

import hashlib
from typing import Final

BATCH_MAX: Final = 256
"""Messages under one signature."""
STEPS_MAX: Final = 8
"""Steps of a proof: enough for `BATCH_MAX` leaves."""
HASH_BYTES: Final = 32
PROOF_BYTES_MAX: Final = 1 + STEPS_MAX * HASH_BYTES
_STEPS_BY_SIZE: Final = {1 + steps * HASH_BYTES: steps for steps in range(1, STEPS_MAX + 1)}

_NO_SIBLING: Final = bytes(HASH_BYTES)
"""The sibling in a batch of one. It is the hash of no known bytes."""

_INNER: Final = b"\x01"
"""A byte put before two hashes that are hashed together. A leaf is the hash of the covered bytes, which begin with a
letter: it cannot be mistaken for such a pair."""


def make_tree(leaves: list[bytes]) -> bytes:
    """Return all hashes of the tree over these leaves, level by level; the root is the last."""
    sha256, join = hashlib.sha256, b"".join
    levels = [leaves if len(leaves) > 1 else [*leaves, _NO_SIBLING]]
    while len(level := levels[-1]) > 1:
        above = [sha256(_INNER + left + right).digest() for left, right in zip(level[::2], level[1::2], strict=False)]
        levels.append(above + level[2 * len(above) :])  # a hash without a sibling goes up as it is
    return join(map(join, levels))


def proof_in(tree: bytes, count: int, index: int) -> bytes:
    """Return the proof of one of the ``count`` leaves of a tree from `make_tree`.

    A proof is one byte of directions (bit i set: the sibling of step i is on the left), then the siblings, from the
    leaf upwards.
    """
    siblings: list[bytes] = []
    directions, start, count = 0, 0, max(count, 2)
    while count > 1:
        if index ^ 1 < count:
            directions |= (index & 1) << len(siblings)
            at = (start + (index ^ 1)) * HASH_BYTES
            siblings.append(tree[at : at + HASH_BYTES])
        start, count, index = start + count, (count + 1) >> 1, index >> 1
    return directions.to_bytes() + b"".join(siblings)


def all_proofs(tree: bytes, count: int) -> list[bytes]:
    """Return `proof_in` for each leaf. Built from the root down, neighbours share the work."""
    sizes = [max(count, 2)]
    while sizes[-1] > 2:
        sizes.append((sizes[-1] + 1) >> 1)
    paths, start = [(0, b"")], sum(sizes)
    for size in reversed(sizes):
        above, paths, start = paths, [], start - size
        for index in range(size):
            directions, siblings = above[index >> 1]
            if index ^ 1 < size:
                at = (start + (index ^ 1)) * HASH_BYTES
                directions, siblings = directions << 1 | index & 1, tree[at : at + HASH_BYTES] + siblings
            paths.append((directions, siblings))
    return [directions.to_bytes() + siblings for directions, siblings in paths[:count]]


def is_proof(proof: bytes) -> bool:
    """Whether these bytes have the form of a proof: 1 to `STEPS_MAX` steps, no direction for a step that is not
    there."""
    steps = _STEPS_BY_SIZE.get(len(proof))
    return steps is not None and not proof[0] >> steps


def root_of(covered: bytes, proof: bytes) -> bytes:
    """Return the root to which a proof leads from the covered bytes. ``proof`` passes `is_proof`."""
    sha256 = hashlib.sha256
    found = sha256(covered).digest()
    directions = proof[0]
    for start in range(1, len(proof), HASH_BYTES):
        sibling = proof[start : start + HASH_BYTES]
        found = sha256(_INNER + sibling + found if directions & 1 else _INNER + found + sibling).digest()
        directions >>= 1
    return found


class RecentRoots:
    """`root_of` that remembers the upper parts of recent paths: a batch of n takes n steps, and not n log n."""

    __slots__ = ("_roots",)

    def __init__(self) -> None:
        self._roots: dict[tuple[bytes, int, bytes], bytes] = {}

    def root_of(self, covered: bytes, proof: bytes) -> bytes:
        """Return the same as the function of this name."""
        if len(self._roots) > 2 * BATCH_MAX:
            self._roots.clear()
        return self._climb(hashlib.sha256(covered).digest(), proof[0], proof[1:])

    def _climb(self, found: bytes, directions: int, steps: bytes) -> bytes:
        sibling, steps = steps[:HASH_BYTES], steps[HASH_BYTES:]
        pair = sibling + found if directions & 1 else found + sibling
        rest = (pair, directions >> 1, steps)  # all on which the root depends
        root = self._roots.get(rest)
        if root is None:
            found = hashlib.sha256(_INNER + pair).digest()
            root = self._roots[rest] = self._climb(found, directions >> 1, steps) if steps else found
        return root


class VerifiedBatches:
    """Signatures of batches that were verified lately, so that each is verified once. Bounded."""

    __slots__ = ("_items_max", "_known")

    def __init__(self, items_max: int = 4_096) -> None:
        self._items_max = items_max
        self._known: dict[bytes, None] = {}

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, batch: bytes) -> bool:
        """Whether a batch was verified lately. ``batch``: author, signature and root, joined."""
        return batch in self._known

    def add(self, batch: bytes) -> None:
        """Remember a batch; the oldest one goes when there is no room."""
        known = self._known
        if len(known) >= self._items_max:
            # Removing from a dict's front one by one would be quadratic.
            for old in list(known)[: max(1, self._items_max // 16)]:
                del known[old]
        known[batch] = None
