"""Checks a copy of a capture that has none of a stream's history, as after the only capturing member was replaced.

Each reliable publish names its author's previous one under the captured pattern. If that message is always one that
the stream has read or the copy has, none of this author's is missing.

The stream's own part may have a gap too, since an author's programs and MQTT clients overtake each other. The messages
that show it are gone with the old copy, so the stream keeps a `ReadSpan` for each author while it reads.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import ProtocolError
from dep2p.gossipsub.chained_headers import (
    ChainedHeaders,
    decoded_chained_headers,
    follows_other_chain,
    previous_seqnos,
)
from dep2p.gossipsub.headers import OwnHeader
from dep2p.protocols.capture.position import Position, Step

UNCHECKED: Final = (
    "the capture was replaced. The reliable publishes of each known author continue without a gap, so the job goes "
    "on. Plain publishes, and authors that the job has never read, cannot be checked"
)


class ReadSpan(NamedTuple):
    """An author's seqnos above ``low``, up to the latest reliable publish that the stream has read.

    Each reliable publish covers the seqnos above its predecessor's, up to its own. ``uncovered`` counts the others, so
    it is 0 exactly if no publish is missing, however many were overtaken.
    """

    low: int
    high: int
    uncovered: int

    def covering(self, previous: int, seqno: int) -> "ReadSpan":
        """Return the span after the stream has read the publishes above ``previous``, up to ``seqno``."""
        if seqno > self.high:
            return ReadSpan(self.low, seqno, self.uncovered + max(0, previous - self.high))
        covered = max(0, seqno - max(previous, self.low))
        return ReadSpan(self.low, self.high, max(0, self.uncovered - covered))


def note_run(
    spans: dict[bytes, ReadSpan], position: Position, head: Step, signed_headers: Sequence[bytes], captured: str
) -> None:
    """Add messages with consecutive seqnos, from ``head`` on, to their author's span. The position has taken them.

    Nothing is missing within such a run, so only its first and its last reliable publish are decoded.
    """
    for first, encoded in enumerate(signed_headers):  # noqa: B007
        if (previous := previous_in(encoded, captured)) is not None:
            break
    else:
        return
    last = len(signed_headers) - 1
    while last > first and previous_in(signed_headers[last], captured) is None:
        last -= 1
    span = spans.get(head.author)
    if span is None or (previous > span.high and not span.uncovered):
        # A gap within one chain is no backlog: those messages have expired, or are from before the stream's start.
        if not follows_other_chain(decoded_chained_headers(encoded)):
            span = ReadSpan(previous, previous, 0)
        elif span is None:
            uncovered = int(position.hole_at(head.author, previous) is not None)
            span = ReadSpan(previous - uncovered, previous, uncovered)
    spans[head.author] = span.covering(previous, head.seqno + last)


class ChainVerdict(NamedTuple):
    """Numbers of authors."""

    known: int
    """Those that the stream has read."""
    broken: int
    """Those with a message that neither the stream nor the copy has."""
    unproven: int
    """The known ones of which no reliable publish in the copy follows what the stream has read."""
    silent: int
    """The known ones of which the copy has no message at all."""
    unchecked: int
    """The known ones with unread seqnos that no `ReadSpan` explains, as in a position of release 0.7.0."""

    @property
    def continues(self) -> bool:
        """Whether the stream can go on."""
        return self.known > 0 and not (self.broken or self.unproven or self.unchecked)

    @property
    def may_improve(self) -> bool:
        """Whether the missing messages may still be on their way from the authors' outboxes."""
        return bool(self.broken or self.silent)

    def cause(self) -> str:
        """Say why the stream cannot go on."""
        if self.broken:
            return (
                f"messages were lost with the previous copy of the capture: {self.broken:,} of its authors have "
                "published some that the query has not read, and that this copy lacks"
            )
        if not self.unproven:
            return (
                "cannot tell whether the previous copy of the capture had unread messages: an earlier release has "
                f"stored the position, which does not say whether messages of {self.unchecked:,} authors were overtaken"
            )
        return (
            "cannot tell whether the previous copy of the capture had unread messages, as when its member is replaced "
            f"or the queue is created again: for {self.unproven:,} of {self.known:,} known authors, this copy has no "
            "reliable publish that follows what the query has read. Try again when they have published"
        )


def check_chains(
    position: Position, spans: Mapping[bytes, ReadSpan], messages: Iterable[tuple[Step, int | None]]
) -> ChainVerdict:
    """Judge all messages of a new copy. Each comes with the result of `previous_in`."""
    silent, unproven = set(position.marks), set(position.marks)
    # A message and the one that names it cancel out, in either order, so only the ends of chains stay in memory.
    ends: set[tuple[bytes, int]] = set()
    lacking: set[tuple[bytes, int]] = set()
    overtaken = {author: span for author, span in spans.items() if span.uncovered}
    for step, previous in messages:
        author = step.author
        silent.discard(author)
        if previous is None or not (author in position.marks or position.never_read(author)):
            continue
        if author in overtaken and not position.is_repeat(position.log, author, step.seqno):
            overtaken[author] = overtaken[author].covering(previous, step.seqno)
        if any(position.is_repeat(position.log, author, seqno) for seqno in (step.seqno, previous) if seqno):
            unproven.discard(author)
        elif (author, previous) in ends:
            ends.remove((author, previous))
        elif previous:
            lacking.add((author, previous))
        if (author, step.seqno) in lacking:
            lacking.remove((author, step.seqno))
        elif not position.is_repeat(position.log, author, step.seqno):
            ends.add((author, step.seqno))
    broken = {author for author, _ in lacking} | {author for author, span in overtaken.items() if span.uncovered}
    unchecked = sum(_may_have_skipped(position, author) for author in position.marks.keys() - spans.keys())
    return ChainVerdict(len(position.marks), len(broken), len(unproven), len(silent), unchecked)


def _may_have_skipped(position: Position, author: bytes) -> bool:
    """Whether there may be unread seqnos between two messages of an author that the stream has read."""
    holes = position.holes.get(author)
    return holes is None or holes.forgotten_until > 0 or any(hole.low for hole in holes.listed)


def previous_in(signed_headers: bytes, captured: str) -> int | None:
    """Return the seqno of the author's previous reliable publish in a capture, or 0; None for a plain publish."""
    if OwnHeader.PREVIOUS not in signed_headers:  # without the key's byte, there is no need to decode
        return None
    try:
        headers = decoded_chained_headers(signed_headers)
    except ProtocolError:
        return None
    if type(headers) is ChainedHeaders and headers.pattern_checksum == zlib.crc32(captured.encode()):
        _, _, in_pattern, _ = headers.chain
        return int.from_bytes(in_pattern)
    return previous_seqnos(headers, captured)[has_wildcard(captured)] if OwnHeader.PREVIOUS in headers.own else None
