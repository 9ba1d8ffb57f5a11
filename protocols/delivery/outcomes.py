"""Lets a reader detect duplicates when an author's messages can come both directly and through holders. Pure.

The reader records which messages of a lane it has handled or rejected, by the author's run and the message's number. A
run has a new id at each start, so an author that was restored from a backup never reuses such a pair.
"""

from bisect import bisect_right
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from dep2p.protocols.delivery.outcome_codes import SUCCESS, MessageOutcome
from dep2p.protocols.delivery.outcome_words import decode_rejection, rejection_number, words_for_level_16
from dep2p.protocols.delivery.parcels import CURSOR_BYTES_MAX, SIGNATURE_BYTES, decoded

_SETTLED_SPANS: Final = 16
"""How many spans are kept after the author has settled them, to recognise late duplicates from another holder."""
_SPANS_MAX: Final = 65_536
"""The most spans kept. An author that restarts every minute for 30 days leaves fewer unsettled."""
_SPAN_BYTES: Final = 32
_REASON_CHARS: Final = 255
_LOW: Final = itemgetter(0)


class OutcomeSpan(NamedTuple):
    """An inclusive range of message numbers with one outcome."""

    low: int
    high: int
    outcome: MessageOutcome


class RunNumber(NamedTuple):
    """Identifies a message within a lane, by its author's run and its number."""

    run: bytes
    number: int


_NO_NUMBER: Final = RunNumber(b"", 0)


class _EncodedOutcomes(Struct, array_like=True):
    """`RunOutcomes` on disk and in a cursor. A handled span has an empty text."""

    spans: dict[bytes, list[tuple[int, int, str]]] = {}
    settled: int = 0
    forgotten: int = 0
    doubted_run: bytes = b""
    passed: RunNumber = _NO_NUMBER
    codes: bytes = b""
    """A byte for each rejected span. A reader cannot know the level of a cursor's author, and one of level 16 ignores
    this field, but would refuse a longer span."""


class RunOutcomes(Struct):
    """A reader's results for one lane: those of the messages that the author has not settled yet, and a few older
    ones."""

    spans: dict[bytes, list[OutcomeSpan]] = {}
    """By the author's run id: the ranges of handled or rejected message numbers, ascending and without overlaps."""
    settled: int = 0
    forgotten: int = 0
    """The highest number whose outcome is no longer known."""
    doubted_run: bytes = b""
    passed: RunNumber = _NO_NUMBER
    """The run of the latest new message, and the highest number that the author has settled in that run."""

    def of(self, run: bytes, number: int) -> MessageOutcome | None:
        """Return `SUCCESS` for a handled message, the reason for a rejected one, and None for any other."""
        spans = self.spans.get(run, [])
        at = bisect_right(spans, number, key=_LOW)
        return spans[at - 1].outcome if at and number <= spans[at - 1].high else None

    def add(self, run: bytes, number: int, outcome: MessageOutcome) -> None:
        """Record a message's outcome, unless it already has one."""
        spans = self.spans.setdefault(run, [])
        if len(outcome.text) > _REASON_CHARS:
            outcome = MessageOutcome(outcome.code, outcome.text[:_REASON_CHARS])
        start = end = bisect_right(spans, number, key=_LOW)
        low = high = number
        if start and spans[start - 1].high >= number:
            return
        if start and spans[start - 1].high == number - 1 and spans[start - 1].outcome == outcome:
            start, low = start - 1, spans[start - 1].low
        if end < len(spans) and spans[end].low == number + 1 and spans[end].outcome == outcome:
            end, high = end + 1, spans[end].high
        spans[start:end] = [OutcomeSpan(low, high, outcome)]

    def may_be_stale(self, run: bytes, number: int) -> bool:
        """Whether a holder's message without a recorded outcome may be an old duplicate, or one that its author has
        given up.

        The reader then takes it only directly from the author. If its run is unknown, that also goes for the rest of
        the run: the author may have been restored from a backup, and its messages must stay in order.
        """
        if run not in self.spans and number <= self.forgotten:
            self.doubted_run = run
        is_given_up = run == self.passed.run and number <= self.passed.number
        return is_given_up or number <= self.forgotten or run == self.doubted_run

    def note_new(self, run: bytes) -> None:
        """Record that a new message of ``run`` is delivered. The numbers that the author has settled then count as
        stale, so that a holder cannot deliver an older, expired message after it."""
        self.passed = RunNumber(run, max(self.settled, self.passed.number if run == self.passed.run else 0))

    def note_current(self, run: bytes, number: int) -> None:
        """Record that the author has directly sent a message without an outcome. The author still keeps that message,
        so neither it nor later ones are stale."""
        self.passed = RunNumber(run, min(self.settled, number - 1))
        self.forgotten = min(self.forgotten, number - 1)
        if run == self.doubted_run:
            self.doubted_run = b""

    def trim(self) -> None:
        """Forget all but the latest `_SETTLED_SPANS` ranges that the author has settled.

        If that frees none, forget the oldest ranges beyond `_SPANS_MAX`.
        """
        every = [(run, span) for run, spans in self.spans.items() for span in spans]
        old = [(run, span) for run, span in every if span.high <= self.settled][:-_SETTLED_SPANS] or every[:-_SPANS_MAX]
        for run, span in old:
            self.forgotten = max(self.forgotten, span.high)
            self.spans[run].remove(span)
            if not self.spans[run]:
                del self.spans[run]

    def cursor(self) -> bytes:
        """Encode the reader's acknowledgement: the oldest outcomes that the author has not settled, as many as fit."""
        found, room = RunOutcomes(), CURSOR_BYTES_MAX - SIGNATURE_BYTES - _SPAN_BYTES
        for run, spans in self.spans.items():
            for span in spans:
                if span.high > self.settled and (room := room - _SPAN_BYTES - len(span.outcome.text.encode())) >= 0:
                    found.spans.setdefault(run, []).append(span)
        return found.encode(is_cursor=True)

    def encode(self, *, is_cursor: bool = False) -> bytes:
        """Encode the outcomes for `decode_outcomes`."""
        codes = bytearray()

        def text_of(outcome: MessageOutcome) -> str:
            if outcome == SUCCESS:
                return ""
            codes.append(rejection_number(outcome))
            return words_for_level_16(outcome) or outcome.code

        spans = {run: [(low, high, text_of(one)) for low, high, one in its] for run, its in self.spans.items()}
        fields = spans, self.settled, self.forgotten, self.doubted_run, self.passed, bytes(codes)
        return msgpack.encode(fields if codes or not is_cursor else [spans])


def decode_outcomes(encoded: bytes) -> RunOutcomes:
    """Decode a cursor, or the stored outcomes of a lane. Raises ProtocolError."""
    found = decoded(encoded, _EncodedOutcomes)
    codes = iter(found.codes)

    def outcome_of(text: str) -> MessageOutcome:
        return decode_rejection(text, next(codes, None)) if text else SUCCESS

    spans = {
        run: [OutcomeSpan(low, high, outcome_of(text)) for low, high, text in its] for run, its in found.spans.items()
    }
    return RunOutcomes(spans, found.settled, found.forgotten, found.doubted_run, found.passed)
