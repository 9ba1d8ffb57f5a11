"""Which messages of each lane a broker's sessions have taken or refused. Pure.

A lane repeats a message until all of the node's readers have confirmed it, perhaps after a restart. The sessions must
then not get it again, and its sender must still hear of a refusal. So these records are committed together with the
deliveries that they describe.

A message has a place in the link that has brought it. A leaf's message also has one in the leaf's own run, which stays
the same when another hub brings it.
"""

from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.msgpack import decode, encode

from dep2p.protocols.mqtt.journal import BrokerJournal

LANE_KEY: Final = "lane:"
SPAN_KEY: Final = "lane span:"
REFUSALS_KEY: Final = "lane refusals:"

_REFUSALS_MAX: Final = 256
"""Beyond this, the oldest two spans are merged: a receipt may fail wrongly, but never succeed wrongly."""
_ANY_NUMBERING: Final = b""

LanePlace = tuple[str, bytes, int]
"""A lane, its numbering (the epoch of a link, or the run of a leaf), and a message's number."""


class _Span(NamedTuple):
    """Consecutive numbers, from ``low`` up to and including ``high``."""

    numbering: bytes
    low: int
    high: int


class LanePlaces:
    """The three records of each lane: its latest message, its latest span of taken ones, and its refused ones."""

    def __init__(self, journal: BrokerJournal) -> None:
        self._journal = journal
        self._latest: dict[str, tuple[bytes, int]] = {}
        self._spans: dict[str, _Span] = {}
        self._refusals: dict[str, tuple[_Span, ...]] = {}

    def restore(self, key: str, value: bytes) -> None:
        """Load a stored record, whose key begins with one of the three above. Raises ``msgspec.DecodeError``."""
        lane = key.partition(":")[2]
        if key.startswith(SPAN_KEY):
            self._spans[lane] = decode(value, type=_Span)
        elif key.startswith(REFUSALS_KEY):
            self._refusals[lane] = decode(value, type=tuple[_Span, ...])
        else:
            self._latest[lane] = decode(value, type=tuple[bytes, int])

    def forget(self, peer: str) -> None:
        """Remove the records of a member's lanes."""
        for key, table in ((LANE_KEY, self._latest), (SPAN_KEY, self._spans), (REFUSALS_KEY, self._refusals)):
            for lane in [each for each in table if each.startswith(peer)]:
                del table[lane]
                self._journal.put(key + lane, None)

    def has_passed(self, lane: str, numbering: bytes, number: int) -> bool:
        """Whether `advance` has reached this place."""
        latest = self._latest.get(lane)
        return latest is not None and latest[0] == numbering and number <= latest[1]

    def advance(self, lane: str, numbering: bytes, number: int, *, is_stored: bool) -> bool:
        """Make a message the latest of its lane, and return whether it is new.

        ``is_stored`` is false for a message that no session stores, which is not worth a commit.
        """
        if self.has_passed(lane, numbering, number):
            return False
        latest = self._latest[lane] = numbering, number
        if is_stored:
            self._store(LANE_KEY + lane, latest)
        return True

    def is_in_span(self, lane: str, run: bytes, number: int) -> bool:
        """Whether a message is among the latest consecutive ones that `extend_span` has recorded."""
        span = self._spans.get(lane)
        return span is not None and span.numbering == run and span.low <= number <= span.high

    def extend_span(self, lane: str, run: bytes, number: int, *, is_stored: bool) -> None:
        """Record that a leaf's message was taken. Two hubs may bring a run out of order, so `advance` cannot serve."""
        span, low = self._spans.get(lane), number
        if span is not None and span.numbering == run:
            if number == span.low:  # a repeat from its start
                return
            low = span.low if number == span.high + 1 else number
        span = self._spans[lane] = _Span(run, low, number)
        if is_stored:
            self._store(SPAN_KEY + lane, span)

    def was_refused(self, lane: str, numbering: bytes, number: int) -> bool:
        """Whether `refuse` has recorded a message."""
        spans = self._refusals.get(lane, ())
        return any(each.numbering in (numbering, _ANY_NUMBERING) and each.low <= number <= each.high for each in spans)

    def refuse(self, lane: str, numbering: bytes, number: int) -> None:
        """Record that a full session has dropped a message."""
        if self.was_refused(lane, numbering, number):
            return
        spans = list(self._refusals.get(lane, ()))
        if spans and (spans[-1].numbering, spans[-1].high + 1) == (numbering, number):
            spans[-1] = spans[-1]._replace(high=number)
        else:
            spans.append(_Span(numbering, number, number))
        if len(spans) > _REFUSALS_MAX:
            first, second = spans[:2]
            common = first.numbering if first.numbering == second.numbering else _ANY_NUMBERING
            spans[:2] = [_Span(common, min(first.low, second.low), max(first.high, second.high))]
        self._refusals[lane] = tuple(spans)
        self._store(REFUSALS_KEY + lane, self._refusals[lane])

    def _store(self, key: str, record: object) -> None:
        journal = self._journal
        # A full disk stores no messages, so their places must not be stored either.
        journal.put(key, lambda: UNSET if journal.omits_messages else record)


def converted_places(records: dict[str, bytes]) -> dict[str, bytes | None]:
    """Return the changes that give spans and refusals their own records. Raises ``msgspec.DecodeError``.

    Up to version 2 of the records, both were packed into the numbering of a `LANE_KEY` record with a suffix.
    """
    changes: dict[str, bytes | None] = {}
    for key, value in records.items():
        lane, _, suffix = key.removeprefix(LANE_KEY).rpartition("/")
        if key.startswith(LANE_KEY) and suffix in ("span", "refused"):
            packed, number = decode(value, type=tuple[bytes, int])
            changes[key] = None
            if suffix == "span":
                changes[SPAN_KEY + lane] = encode(_Span(packed[8:], int.from_bytes(packed[:8]), number))
            else:
                changes[REFUSALS_KEY + lane] = packed
    return changes
