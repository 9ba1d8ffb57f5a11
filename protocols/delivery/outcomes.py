"""What a reader has made of one lane of an author, whichever holder or link brought the messages. Pure.

A run and a number identify a message. A run is new at each start, so an author that was restored from a backup
reuses no such pair.
"""

from bisect import bisect_right
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from dep2p.protocols.delivery.parcels import CURSOR_BYTES_MAX, SIGNATURE_BYTES

_SETTLED_SPANS: Final = 16
"""Spans that are kept although the leaf has settled them, for the late copies of another hub."""
_SPANS_MAX: Final = 65_536
"""More than a leaf leaves open that wakes every minute for 30 days."""
_SPAN_BYTES: Final = 32
_REASON_CHARS: Final = 255
_LOW: Final = itemgetter(0)


class OutcomeSpan(NamedTuple):
    """Consecutive numbers with one outcome. The reason is empty if they were handled."""

    low: int
    high: int
    reason: str


class RunNumber(NamedTuple):
    """One message."""

    run: bytes
    number: int


class RunOutcomes(Struct, array_like=True, omit_defaults=True):
    """The outcomes that the leaf has yet to settle, and a few before them."""

    spans: dict[bytes, list[OutcomeSpan]] = {}
    """For each run, in rising order, without overlaps."""
    settled: int = 0
    forgotten: int = 0
    """The highest number whose outcome is no longer known."""
    doubted_run: bytes = b""
    passed: RunNumber = RunNumber(b"", 0)
    """The run of the latest new message, and the highest number that the leaf has settled in that run."""

    def of(self, run: bytes, number: int) -> str | None:
        """Return "" for a handled message, the reason for a rejected one, and None for any other."""
        spans = self.spans.get(run, [])
        at = bisect_right(spans, number, key=_LOW)
        return spans[at - 1].reason if at and number <= spans[at - 1].high else None

    def add(self, run: bytes, number: int, reason: str) -> None:
        """Note the first outcome of a message."""
        spans, reason = self.spans.setdefault(run, []), reason[:_REASON_CHARS]
        start = end = bisect_right(spans, number, key=_LOW)
        low = high = number
        if start and spans[start - 1].high >= number:
            return
        if start and spans[start - 1].high == number - 1 and spans[start - 1].reason == reason:
            start, low = start - 1, spans[start - 1].low
        if end < len(spans) and spans[end].low == number + 1 and spans[end].reason == reason:
            end, high = end + 1, spans[end].high
        spans[start:end] = [OutcomeSpan(low, high, reason)]

    def may_be_stale(self, run: bytes, number: int) -> bool:
        """Whether a hub's message without an outcome may have come long ago. It is left to a link from the leaf.

        So is the rest of its run if that is unknown: the leaf may have been restored, and then the order matters.
        """
        if run not in self.spans and number <= self.forgotten:
            self.doubted_run = run
        is_given_up = run == self.passed.run and number <= self.passed.number
        return is_given_up or number <= self.forgotten or run == self.doubted_run

    def note_new(self, run: bytes) -> None:
        """Note that a message is delivered. An upload that was held up must not bring expired ones after it."""
        self.passed = RunNumber(run, max(self.settled, self.passed.number if run == self.passed.run else 0))

    def note_current(self, run: bytes, number: int) -> None:
        """Note a message without an outcome that the leaf has sent itself, and so still keeps."""
        self.passed = RunNumber(run, min(self.settled, number - 1))
        self.forgotten = min(self.forgotten, number - 1)
        if run == self.doubted_run:
            self.doubted_run = b""

    def trim(self) -> None:
        """Forget the oldest outcomes."""
        every = [(run, span) for run, spans in self.spans.items() for span in spans]
        old = [(run, span) for run, span in every if span.high <= self.settled][:-_SETTLED_SPANS] or every[:-_SPANS_MAX]
        for run, span in old:
            self.forgotten = max(self.forgotten, span.high)
            self.spans[run].remove(span)
            if not self.spans[run]:
                del self.spans[run]

    def cursor(self) -> bytes:
        """Encode the oldest outcomes that the leaf has not settled."""
        found, room = RunOutcomes(), CURSOR_BYTES_MAX - SIGNATURE_BYTES - _SPAN_BYTES
        for run, spans in self.spans.items():
            for span in spans:
                if span.high > self.settled and (room := room - _SPAN_BYTES - len(span.reason.encode())) >= 0:
                    found.spans.setdefault(run, []).append(span)
        return msgpack.encode([found.spans])
