"""Range-based set reconciliation: a member finds the keys that another has and that it lacks. Pure.

The asker sends its fingerprints of some ranges. For each range that differs, the other member lists its keys if they
are few, or else splits the range and sends the fingerprints of the parts. The asker goes on with the parts that differ.
Equal sets cost one exchange, and each difference costs the logarithm of the set's size. The member that answers keeps
no state, and both sets may change meanwhile. Each member asks for itself.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice, pairwise
from typing import Annotated, Final

from msgspec import Meta, Struct

from dep2p.errors import ProtocolError
lazy from dep2p.protocols.capture.key_set import KeySet

RANGES_MAX: Final = 32
_PARTS: Final = 8
_FEW_KEYS: Final = 48
_LISTED_BYTES: Final = 16_384
"""The most bytes of keys that one answer lists for ranges in which the asker lacks most keys."""
_PENDING_MAX: Final = 16_384

Bound = Annotated[bytes, Meta(max_length=256)]


class RangeSummary(Struct, frozen=True, array_like=True):
    """The count and fingerprint of one member's keys from ``low`` up to, but without, ``high``. An empty ``high`` means
    no upper limit."""

    low: Bound
    high: Bound
    count: Annotated[int, Meta(ge=0)]
    fingerprint: int
    keys: bytes = b""
    """In an answer: all keys of the range, concatenated; empty if the range is only summarised."""


Ranges = Annotated[list[RangeSummary], Meta(max_length=RANGES_MAX)]
"""The ranges that one request asks about."""


def _ranks(keys: "KeySet", low: bytes, high: bytes) -> tuple[int, int]:
    start = keys.rank(low)
    return start, max(start, keys.rank(high)) if high else len(keys)


def summary(keys: "KeySet", low: bytes = b"", high: bytes = b"") -> RangeSummary:
    """Return the count and fingerprint of a range."""
    start, end = _ranks(keys, low, high)
    return RangeSummary(low, high, end - start, keys.fingerprint(start, end))


def bounds_of(parts: Sequence[RangeSummary], key_bytes: int) -> list[bytes]:
    """Return most of the keys that `Reconciliation.take` will look up, so that a set on disk can load their pages
    first."""
    return [bound for each in parts for bound in (each.low, each.keys[-key_bytes:] or each.high)]


def answer(keys: "KeySet", question: Sequence[RangeSummary]) -> list[RangeSummary]:
    """Return the details of the ranges in which this set may have keys that the asker lacks."""
    parts: list[RangeSummary] = []
    room = _LISTED_BYTES // keys.key_bytes
    for asked in question:
        low, high = asked.low, asked.high
        start, end = _ranks(keys, low, high)
        count = end - start
        if not count or (count == asked.count and keys.fingerprint(start, end) == asked.fingerprint):
            continue
        if count <= _FEW_KEYS or asked.count * 2 <= count:
            listed = count if count <= _FEW_KEYS else min(count, max(room, 0))
            room -= listed
            cut = high if listed == count else keys.key_at(start + listed)
            if listed:
                parts.append(
                    RangeSummary(low, cut, listed, 0, b"".join([key for key, _ in islice(keys.items(low), listed)]))
                )
            if listed < count:
                parts.append(summary(keys, cut, high))
        else:
            cuts = [keys.key_at(start + count * part // _PARTS) for part in range(1, _PARTS)]
            parts += [summary(keys, *bounds) for bounds in pairwise([low, *cuts, high])]
    return parts


class Reconciliation:
    """The asker's side of one comparison. It finds the missing keys in rising order.

    ``is_unwanted(low, high)`` may rule out a whole range, such as one that has expired here.
    """

    def __init__(self, keys: "KeySet", is_unwanted: Callable[[bytes, bytes], bool] | None = None) -> None:
        self._keys = keys
        self._is_unwanted = is_unwanted
        self._pending = deque([RangeSummary(b"", b"", 0, 0)])
        """The other member's key ranges that differ from this member's, in key order.

        A range whose keys are already listed stays here until the earlier ranges are resolved.
        """

    def question(self) -> list[RangeSummary]:
        """Return this member's summaries of the next ranges to compare; an empty list when the comparison is done."""
        return [summary(self._keys, each.low, each.high) for each in islice(self._pending, RANGES_MAX) if not each.keys]

    def take(self, parts: Sequence[RangeSummary]) -> list[bytes]:
        """Process the other member's answer to `question`, and return the next keys that this member lacks.

        Raises ProtocolError for a malformed answer, and `PageNeededError`. In both cases nothing has changed.
        """
        pending, size = self._pending.copy(), self._keys.key_bytes
        front = [pending.popleft() for _ in range(min(len(pending), RANGES_MAX))]
        is_stuck = any(not each.keys and (each.low, each.high) == (front[0].low, front[0].high) for each in parts)
        if is_stuck or len(parts) + len(pending) > _PENDING_MAX or any(len(each.keys) % size for each in parts):
            raise ProtocolError("a member's answer to a comparison of ranges is malformed")
        kept = [*(each for each in front if each.keys), *filter(self._differs, parts)]
        pending.extendleft(sorted(kept, key=lambda each: each.low, reverse=True))
        missing: list[bytes] = []
        while pending and pending[0].keys:
            listed = pending.popleft().keys
            missing += [key for at in range(0, len(listed), size) if (key := listed[at : at + size]) not in self._keys]
        self._pending = pending
        return missing

    def _differs(self, part: RangeSummary) -> bool:
        if self._is_unwanted is not None and self._is_unwanted(part.low, part.high):
            return False
        return bool(part.keys) or summary(self._keys, part.low, part.high) != part
