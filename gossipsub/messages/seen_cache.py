"""Which message ids came already: bounded in time and items, one dict look-up in the hot path."""

import sys
from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final

from dep2p.gossipsub.messages.seen_ranges import SeenRanges

RECENT_MAX: Final = 32_768
"""Ids that are kept whole, at 180 bytes each, where older ones can be packed. A packed one takes 16 to 24 bytes."""
_UNINDEXED_MIN: Final = 16
"""The ids of a batch of this size are indexed only when somebody asks for an id."""


class _PackedIds:
    """The hashes and times of ids. Python's hash has 64 bits and a secret key for each process, so a new id collides
    with one of 262,144 others once in 10^14.
    """

    __slots__ = ("_sorted", "hashes", "times")

    def __init__(self, message_ids: list[bytes], times: list[float]) -> None:
        self.hashes: array[int] = array("q", list(map(hash, message_ids)))
        self.times: array[float] = array("d", times)
        self._sorted: array[int] | None = None

    def has(self, code: int) -> bool:
        if self._sorted is None:
            self._sorted = array("q", sorted(self.hashes))
        at = bisect_left(self._sorted, code)
        return at < len(self._sorted) and self._sorted[at] == code


class SeenCache:
    """Ids in the order of their time. `times`, `rejected` and `has_more` are read in the hot path; change them here.

    Where an id follows from author and seqno, all but the latest ``recent_max`` can be packed. A search among those is
    slow, and only serves questions that name nothing but an id: a message is looked up in its author's ranges.
    """

    __slots__ = (
        "_items_max",
        "_ranges",
        "_recent_max",
        "_refresh",
        "_ttl_s",
        "_unindexed",
        "_unindexed_count",
        "evicted",
        "has_more",
        "kept_until",
        "older",
        "rejected",
        "times",
    )

    def __init__(self, ttl_s: float, items_max: int, *, refresh: bool, recent_max: int | None = None) -> None:
        self.times: dict[bytes, float] = {}
        """The recent ids."""
        self.rejected: dict[bytes, None] = {}
        """The recent ids whose message was invalid: a peer that sends a copy is punished as well."""
        self.older: deque[_PackedIds] = deque()
        self._unindexed: deque[tuple[float, int, bytes]] = deque()
        """The time of each batch, the number of its ids, and those joined."""
        self._unindexed_count = 0
        self.has_more: bool = False
        """Whether a message that is not in `times` may be remembered all the same."""
        self._ttl_s = ttl_s
        self._items_max = items_max
        is_packed = recent_max is not None and 2 * recent_max <= items_max and sys.hash_info.width >= 64
        self._recent_max = recent_max if recent_max and is_packed else items_max
        self._ranges = SeenRanges(ttl_s, max(items_max, RECENT_MAX)) if is_packed else None
        self._refresh = refresh
        self.kept_until: float = float("-inf")
        """Nothing expires before this time."""
        self.evicted: int = 0
        """Ids forgotten before their time."""

    def __contains__(self, message_id: bytes) -> bool:
        if self._unindexed and message_id not in self.times:
            self._index()
        return message_id in self.times or any(each.has(hash(message_id)) for each in reversed(self.older))

    def __len__(self) -> int:
        return len(self.times) + self._unindexed_count + sum(len(each.hashes) for each in self.older)

    @property
    def refreshes(self) -> bool:
        """Whether `touch` is to be called for duplicates."""
        return self._refresh

    def has_any(self, author: bytes, seqno: bytes, count: int = 1) -> bool:
        """Whether one of ``count`` messages from ``seqno`` on has come. Ask when it `has_more`."""
        first = int.from_bytes(seqno)
        return self._ranges is not None and self._ranges.has_any(author, first, first + count - 1)

    def has_all(self, author: bytes, first: int, count: int) -> bool:
        """Whether it is sure that ``count`` messages from the seqno ``first`` on have come."""
        return self.has_more and self._ranges is not None and self._ranges.has_all(author, first, first + count - 1)

    def seen_at_s(self, message_id: bytes) -> float | None:
        """Return the time of an id, or None if it is not remembered."""
        self._index()
        if message_id in self.times:
            return self.times[message_id]
        code = hash(message_id)
        return next((each.times[each.hashes.index(code)] for each in reversed(self.older) if each.has(code)), None)

    def add(
        self, message_id: bytes, now: float, author: bytes = b"", seqno: bytes = b"", *, rejected: bool = False
    ) -> None:
        """Remember an id that is not there yet."""
        times = self.times
        if len(times) >= self._recent_max:
            self._make_room()
        times[message_id] = now
        if seqno and self._ranges is not None:
            number = int.from_bytes(seqno)
            self._ranges.add(author, number, number, now)
        if rejected:
            self.rejected[message_id] = None

    def add_all(
        self, message_ids: Sequence[bytes], now: float, author: bytes, seqno: bytes, *, may_wait: bool = False
    ) -> None:
        """Remember new ids of one author. Where ids follow from seqnos, those count up from ``seqno``.

        ``may_wait``: nobody needs them in `times`.
        """
        if self._ranges is not None:
            first = int.from_bytes(seqno)
            self._ranges.add(author, first, first + len(message_ids) - 1, now)
            if may_wait and len(message_ids) >= _UNINDEXED_MIN:
                self._unindexed.append((now, len(message_ids), b"".join(message_ids)))
                self._unindexed_count += len(message_ids)
                self.has_more = True
                self._keep_bound()
                return
        self._add_ids(message_ids, now)

    def _add_ids(self, message_ids: Sequence[bytes], now: float) -> None:
        times = self.times
        for message_id in message_ids:
            if len(times) >= self._recent_max:
                self._make_room()
            times[message_id] = now

    def _index(self) -> None:
        batches, self._unindexed, self._unindexed_count = self._unindexed, deque(), 0
        for at, count, joined in batches:
            size = len(joined) // count
            self._add_ids([joined[start : start + size] for start in range(0, len(joined), size)], at)

    def _keep_bound(self) -> None:
        """Evict the oldest ids that are not in `times`. Their ranges stay."""
        older, unindexed = self.older, self._unindexed
        while len(self) - len(self.times) > self._items_max - self._recent_max:
            if older and not (unindexed and unindexed[0][0] < older[0].times[-1]):
                self.evicted += len(older.popleft().hashes)
            else:
                self.evicted += unindexed[0][1]
                self._unindexed_count -= unindexed.popleft()[1]

    def touch(self, message_id: bytes, now: float) -> None:
        """Restart an id's time to live, since a duplicate arrived."""
        if self.times.pop(message_id, None) is None:
            self.add(message_id, now)
        else:
            self.times[message_id] = now

    def sweep(self, now: float) -> None:
        """Forget the expired ids. A packed one waits for the last that was packed with it."""
        if now < self.kept_until:
            return
        horizon = now - self._ttl_s
        if self._ranges is not None:
            self._ranges.sweep(now)
        while self.older and self.older[0].times[-1] <= horizon:
            self.older.popleft()
        while self._unindexed and self._unindexed[0][0] <= horizon:
            self._unindexed_count -= self._unindexed.popleft()[1]
        self.has_more = bool(self.older or self._unindexed)
        expired: list[bytes] = []
        for message_id, at in self.times.items():
            if at > horizon:
                break
            expired.append(message_id)
        self._forget(expired)

    def _make_room(self) -> None:
        """Pack or evict many at once: removing ids from a dict's front one by one would be quadratic."""
        is_packed = self._recent_max < self._items_max
        oldest = list(islice(self.times, max(1, self._recent_max // (2 if is_packed else 16))))
        if is_packed:
            self.older.append(_PackedIds(oldest, list(islice(self.times.values(), len(oldest)))))
            self.has_more = True
            self._keep_bound()
        else:
            self.evicted += len(oldest)
        self._forget(oldest)

    def _forget(self, message_ids: list[bytes]) -> None:
        times, rejected = self.times, self.rejected
        for message_id in message_ids:
            del times[message_id]
        if message_ids and not times:
            times.clear()  # iterating an emptied dict still scans its deleted slots; a cleared one has none
        if rejected:
            for message_id in message_ids:
                rejected.pop(message_id, None)
