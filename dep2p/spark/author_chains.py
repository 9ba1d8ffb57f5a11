"""Checks a copy of a capture that has none of a stream's history, as after the only capturing member was replaced.

Each reliable publish names its author's previous one under the captured pattern. If that message is always one that
the stream has read or the copy has, none of this author's is missing.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import ProtocolError
from dep2p.gossipsub.chained_headers import decoded_chained_headers, previous_seqnos
from dep2p.gossipsub.headers import OwnHeader
from dep2p.protocols.capture.position import Position, Step

UNCHECKED: Final = (
    "the capture was replaced. The reliable publishes of each known author continue without a gap, so the job goes "
    "on. Plain publishes, and authors that the job has never read, cannot be checked"
)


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

    @property
    def continues(self) -> bool:
        """Whether the stream can go on."""
        return self.known > 0 and not (self.broken or self.unproven)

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
        return (
            "cannot tell whether the previous copy of the capture had unread messages, as when its member is replaced "
            f"or the queue is created again: for {self.unproven:,} of {self.known:,} known authors, this copy has no "
            "reliable publish that follows what the query has read. Try again when they have published"
        )


def check_chains(position: Position, messages: Iterable[tuple[Step, int | None]]) -> ChainVerdict:
    """Judge all messages of a new copy. Each comes with the result of `previous_in`."""
    silent, unproven = set(position.marks), set(position.marks)
    # A message and the one that names it cancel out, in either order, so only the ends of chains stay in memory.
    ends: set[tuple[bytes, int]] = set()
    lacking: set[tuple[bytes, int]] = set()
    for step, previous in messages:
        author = step.author
        silent.discard(author)
        if previous is None or not (author in position.marks or position.never_read(author)):
            continue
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
    return ChainVerdict(len(position.marks), len({author for author, _ in lacking}), len(unproven), len(silent))


def previous_in(signed_headers: bytes, captured: str) -> int | None:
    """Return the seqno of the author's previous reliable publish in a capture, or 0; None for a plain publish."""
    try:
        headers = decoded_chained_headers(signed_headers)
    except ProtocolError:
        return None
    return previous_seqnos(headers, captured)[has_wildcard(captured)] if OwnHeader.PREVIOUS in headers.own else None
