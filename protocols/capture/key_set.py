"""An ordered set of keys of one size, which gives the fingerprint of any range cheaply. Pure.

Keys are packed into blocks of bytes, because a million Python objects would take five times the memory. A block is
deflated by columns when it is full: consecutive seqnos of one author then take a tenth of their size.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from hashlib import blake2b
from itertools import accumulate
from typing import Final

_BLOCK_KEYS: Final = 128
_DEFLATE_BITS: Final = -12
"""A raw stream with a window of one block, which is quick to set up."""
_VALUE_BYTES: Final = 7
_FINGERPRINT_MASK: Final = 2**64 - 1


def _hash(key: bytes) -> int:
    return int.from_bytes(blake2b(key, digest_size=8).digest())


class KeySet:
    """Keys in the order of their bytes. Each has a local value below 2**56, which fingerprints do not include."""

    def __init__(self, key_bytes: int) -> None:
        self.key_bytes: Final = key_bytes
        self._width = key_bytes + _VALUE_BYTES
        self._blocks = [b""]
        self._sizes = [0]
        """A block that is shorter than its size is deflated."""
        self._lows = [b""]
        """For each block, a bound that is above all keys of earlier blocks, and above none of its own."""
        self._sums = [0]
        self._count = 0
        self._totals: tuple[list[int], list[int]] | None = None

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def get(self, key: bytes) -> int | None:
        """Return the value of a key, or None."""
        _, block, at = self._find(key)
        entry = block[at : at + self._width]
        return int.from_bytes(entry[self.key_bytes :]) if entry and entry[: self.key_bytes] == key else None

    def add(self, key: bytes, value: int = 0) -> bool:
        """Add a key, and return whether it is new. A known key keeps its value."""
        if len(key) != self.key_bytes:
            raise ValueError(f"a key has {len(key)} bytes instead of {self.key_bytes}")
        index, block, at = self._find(key)
        if block.startswith(key, at):
            return False
        block = self._blocks[index] = b"".join((block[:at], key, value.to_bytes(_VALUE_BYTES), block[at:]))
        self._sums[index] += _hash(key)
        self._sizes[index] = len(block)
        self._count += 1
        self._totals = None
        if len(block) > _BLOCK_KEYS * self._width:
            # Keys mostly come in rising order, and a split at the new key then leaves full blocks behind.
            cut = max(at, _BLOCK_KEYS // 2 * self._width)
            moved = self._sum(block[cut:])
            columns = b"".join([block[each : cut : self._width] for each in range(self._width)])
            packed = min(block[:cut], zlib.compress(columns, 1, _DEFLATE_BITS), key=len)
            self._blocks[index : index + 1] = packed, block[cut:]
            self._sizes[index : index + 1] = cut, len(block) - cut
            self._sums[index : index + 1] = self._sums[index] - moved, moved
            self._lows.insert(index + 1, block[cut : cut + self.key_bytes])
        return True

    def discard(self, key: bytes) -> None:
        """Remove a key if it is there."""
        index, block, at = self._find(key)
        if not key or block[at : at + self.key_bytes] != key:
            return
        self._blocks[index] = block[:at] + block[at + self._width :]
        self._sums[index] -= _hash(key)
        self._sizes[index] -= self._width
        self._count -= 1
        self._totals = None
        if index and not self._blocks[index]:
            del self._blocks[index], self._sizes[index], self._sums[index], self._lows[index]

    def items(self, low: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """Yield the keys from a bound on, with their values. The set must not change meanwhile."""
        first, _, start = self._find(low)
        for index in range(first, len(self._blocks)):
            block = self._block(index)
            for at in range(start if index == first else 0, len(block), self._width):
                yield block[at : at + self.key_bytes], int.from_bytes(block[at + self.key_bytes : at + self._width])

    def rank(self, bound: bytes) -> int:
        """Return the number of keys below a bound."""
        index, _, at = self._find(bound)
        return (self._before()[0][index] + at) // self._width

    def key_at(self, rank: int) -> bytes:
        """Return the key that has so many keys below it."""
        index, at = self._place(rank)
        return self._block(index)[at : at + self.key_bytes]

    def fingerprint(self, start: int, end: int) -> int:
        """Return the sum of the hashes of the keys from one rank to before another."""
        return (self._sum_below(end) - self._sum_below(start)) & _FINGERPRINT_MASK

    def _sum_below(self, rank: int) -> int:
        index, at = self._place(rank)
        block, sums = self._block(index), self._before()[1]
        return sums[index] + self._sum(block[:at]) if at * 2 < len(block) else sums[index + 1] - self._sum(block[at:])

    def _sum(self, entries: bytes) -> int:
        return sum([_hash(entries[at : at + self.key_bytes]) for at in range(0, len(entries), self._width)])

    def _before(self) -> tuple[list[int], list[int]]:
        """Return the bytes, and the sum of hashes, before each block and in all."""
        if self._totals is None:
            self._totals = list(accumulate(self._sizes, initial=0)), list(accumulate(self._sums, initial=0))
        return self._totals

    def _place(self, rank: int) -> tuple[int, int]:
        sizes = self._before()[0]
        index = min(bisect_right(sizes, rank * self._width), len(self._blocks)) - 1
        return index, rank * self._width - sizes[index]

    def _block(self, index: int) -> bytes:
        block = self._blocks[index]
        if len(block) == self._sizes[index]:
            return block
        columns, count = zlib.decompress(block, _DEFLATE_BITS), self._sizes[index] // self._width
        return b"".join([columns[each::count] for each in range(count)])

    def _find(self, bound: bytes) -> tuple[int, bytes, int]:
        """Return the index of the block, its entries, and the offset at which a key would be inserted."""
        index = bisect_right(self._lows, bound) - 1
        block, size, width = self._block(index), self.key_bytes, self._width
        if block[-width:-_VALUE_BYTES] < bound:
            return index, block, len(block)
        return (
            index,
            block,
            width * bisect_left(range(0, len(block), width), bound, key=lambda at: block[at : at + size]),
        )
