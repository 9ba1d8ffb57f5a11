"""Lets an exclusive channel read a capture in its authors' order, although repair stores old messages behind new ones.
Pure.

A *stream* is the reliable messages of one author. Each names its predecessor. A message is *early* if an earlier one of
its stream is still ahead of the channel's cursor, or if its predecessor is missing and another copy may yet bring it.
The channel passes over an early message and over the rest of its stream, and returns to them when the gap has closed or
was given up. Other streams flow meanwhile, so an author that names a false predecessor delays only itself.

A held message is simply unfinished, so it costs no attempt and a restart finds it again. Only the first held message of
each stream is in memory, and the log's index finds the others.

Invariant: from `_Hold.since` up to the cursor, the unfinished messages of a stream are held from `_Hold.first` on.
"""

import heapq
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from msgspec import Struct

from dep2p.protocols.queues.channel_notes import OrderRecord
from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.message import QueuedMessage

_STREAMS_MAX: Final = 16_384
"""The most streams whose last message is remembered. The next message of any other costs a lookup in the index."""
_GAPS_MAX: Final = 256
"""The most senders whose last gap is stored. A late message of any other is noticed only until the next restart."""


class OrderUnknownError(Exception):
    """A `CapturedLog` cannot answer yet. It will wake the channel."""


class StreamLink(Struct, frozen=True, gc=False):
    """The place of a reliable message in its stream."""

    seq: int
    stream: bytes
    seqno: int
    previous: int
    """The seqno of its predecessor; 0 if its author does not know one."""
    is_from_client: bool = False
    """Whether an MQTT client has published it. Those and the messages of the node's programs may pass each other."""
    starts_anew: bool = False
    """Whether its author has brought it, and knows no predecessor. An author without a disk may restart with lower
    seqnos."""

    @property
    def sender(self) -> bytes:
        """The name of the part of its stream that an author keeps in order."""
        return self.stream + (b"c" if self.is_from_client else b"p")


class GapState(Enum):
    """What is known about the messages before one whose predecessor the channel has not just taken."""

    CLOSED = auto()
    """The log has or has had the predecessor, or the channel does not want it."""
    AWAITED = auto()
    UNCHECKED = auto()
    """The predecessor is missing, and a copy that may have it has been unusable for too long."""
    MISSING = auto()
    """No copy had the predecessor."""


class CapturedLog(Protocol):
    """What one channel's order needs from its capture. A call that uses the index may raise OrderUnknownError."""

    def link_of(self, message: QueuedMessage) -> StreamLink | None:
        """Return None for a message that has no order: a plain publish, or one that was put into the queue."""
        ...

    def gap_before(self, link: StreamLink) -> GapState:
        """Look for the predecessor of a message."""
        ...

    def has_unread_before(self, link: StreamLink, start: int) -> bool:
        """Return whether an earlier message of the stream is stored at the offset ``start`` or later."""
        ...

    def next_in_stream(
        self, stream: bytes, seqno: int, seqs: range, is_wanted: Callable[[int], bool]
    ) -> tuple[int, int] | None:
        """Return the offset and seqno of the stream's lowest wanted message above ``seqno`` in a range of offsets."""
        ...

    def review_soon(self) -> None:
        """Have `AuthorOrder.is_review_due` set, and the channel woken, after a short time."""
        ...

    def note_gap(self, gap: GapState) -> None:
        """Report that the channel has gone on without a predecessor, and store its `OrderRecord`."""
        ...

    def note_late(self) -> None:
        """Report that the channel has taken a message after a later one of its sender."""
        ...

    def note_vanished(self, count: int) -> None:
        """Report held messages that have expired or were removed."""
        ...


class _Taken(Struct, gc=False):
    """The highest seqnos of a stream that the channel has taken."""

    seqno: int = 0
    of_programs: int = 0
    of_clients: int = 0


class _Hold(Struct, gc=False):
    """The held messages of one stream."""

    taken: _Taken
    since: int
    """The offset at which the hold began."""
    first: tuple[int, int]
    """The offset and seqno of the message that is next in the stream."""
    waiting: StreamLink | None = None
    """That message, while it is known to be early."""
    items: int = 0
    size_bytes: int = 0


class AuthorOrder:
    """The order of one channel. A call that raises OrderUnknownError can be repeated."""

    def __init__(self, log: CapturedLog, position: PartitionCursor, record: OrderRecord) -> None:
        self.log: CapturedLog = log
        self.record: OrderRecord = record
        self.held_items: int = 0
        self.held_bytes: int = 0
        self.is_review_due: bool = False
        self._position = position
        self._taken: dict[bytes, _Taken] = {}
        self._holds: dict[bytes, _Hold] = {}
        self._due: list[tuple[int, bytes]] = []
        """A heap with the offset and stream of each hold's first message, unless that is waiting. Releasing by offset
        reads each page of the log once, however many streams it has. An entry may be outdated."""

    def holds(self, message: QueuedMessage) -> bool:
        """Take note of the message at the cursor, and return whether the channel must pass over it for now."""
        link = self.log.link_of(message)
        if link is None:
            return False
        hold = self._holds.get(link.stream)
        if link.starts_anew and hold is None:
            self._taken.pop(link.stream, None)
            self.record.gaps.pop(link.sender, None)
        taken = self._taken_of(link.stream) if hold is None else hold.taken
        if link.seqno <= taken.seqno:  # waiting cannot restore its order
            self._take(link, taken, GapState.CLOSED)
            return False
        if hold is None or link.seqno < hold.first[1]:
            if (gap := self._gap_before(link, taken)) is not GapState.AWAITED:
                self._take(link, taken, gap)
                if hold is not None and hold.waiting is not None and hold.waiting.previous == link.seqno:
                    self._end_wait(link.stream, hold)
                return False
            if hold is None:
                hold = self._holds[link.stream] = _Hold(taken, link.seq, (link.seq, link.seqno))
                self._position.is_holding = True
            hold.first, hold.waiting = (link.seq, link.seqno), link
        self._count(hold, 1, len(message.body))
        return True

    def next_due(self) -> int:
        """Return the offset of a held message whose turn may have come; 0 if the channel must read on."""
        if self.is_review_due:
            self._review()
        while self._due:
            seq, stream = self._due[0]
            hold = self._holds.get(stream)
            if hold is not None and hold.waiting is None and hold.first[0] == seq:
                return seq
            heapq.heappop(self._due)
        return 0

    def release(self, message: QueuedMessage | None) -> bool:
        """Stop holding the message of `next_due`, and return True unless it proves to be early. None stands for a
        message that is finished or gone."""
        stream = self._due[0][1]
        hold = self._holds[stream]
        link = None if message is None else self.log.link_of(message)
        gap = GapState.CLOSED if link is None else self._gap_before(link, hold.taken)
        if gap is GapState.AWAITED:
            hold.waiting = link
            return False
        passed = range(hold.since, self._position.read)
        following = self.log.next_in_stream(stream, hold.first[1], passed, self._is_open)
        if link is not None:
            self._take(link, hold.taken, gap)
        if message is not None:
            self._count(hold, -1, -len(message.body))
        if following is None:
            self._end_hold(stream, hold)
        else:
            hold.first = following
            heapq.heapreplace(self._due, (following[0], stream))
        return True

    def _review(self) -> None:
        """Find the gaps that were given up, or that messages have closed which the channel did not take."""
        for stream, hold in self._holds.items():
            if (link := hold.waiting) is None:
                continue
            if not self._is_open(link.seq) or self._gap_before(link, hold.taken) is not GapState.AWAITED:
                self._end_wait(stream, hold)
        self.is_review_due = False

    def _end_wait(self, stream: bytes, hold: _Hold) -> None:
        hold.waiting = None
        heapq.heappush(self._due, (hold.first[0], stream))

    def _end_hold(self, stream: bytes, hold: _Hold) -> None:
        del self._holds[stream]
        self._position.is_holding = bool(self._holds)
        if hold.items > 0 and self._position.log.removed >= hold.since:
            self.log.note_vanished(hold.items)
        self._count(hold, -hold.items, -hold.size_bytes)

    def _is_open(self, seq: int) -> bool:
        return not (self._position.is_done(seq) or self._position.log.is_gone(seq))

    def _count(self, hold: _Hold, items: int, size_bytes: int) -> None:
        hold.items += items
        hold.size_bytes += size_bytes
        self.held_items += items
        self.held_bytes += size_bytes

    def _taken_of(self, stream: bytes) -> _Taken:
        taken = self._taken.get(stream)
        if taken is None:
            if len(self._taken) >= _STREAMS_MAX:
                del self._taken[next(iter(self._taken))]
            taken = self._taken[stream] = _Taken()
        return taken

    def _gap_before(self, link: StreamLink, taken: _Taken) -> GapState:
        if taken.seqno and link.previous == taken.seqno:  # nearly always, so a healthy capture needs no index
            return GapState.CLOSED
        gap = self.log.gap_before(link) if taken.seqno < link.previous < link.seqno else GapState.CLOSED
        if gap is GapState.AWAITED or self.log.has_unread_before(link, self._position.read):
            self.log.review_soon()
            return GapState.AWAITED
        return gap

    def _take(self, link: StreamLink, taken: _Taken, gap: GapState) -> None:
        seqno = link.seqno
        if seqno < (taken.of_clients if link.is_from_client else taken.of_programs):
            self.log.note_late()
            return
        if self.record.gaps and self._fills_passed_gap(link):
            self.log.note_late()
        if seqno > taken.seqno:
            taken.seqno = seqno
        if link.is_from_client:
            taken.of_clients = seqno
        else:
            taken.of_programs = seqno
        if gap is not GapState.CLOSED:
            self._pass_gap(link, gap)

    def _fills_passed_gap(self, link: StreamLink) -> bool:
        """Whether a message was stored after the channel had gone on without it, also before a restart."""
        seqno, end = self.record.gaps.get(link.sender, (0, 0))
        return link.seqno < seqno and link.seq > end

    def _pass_gap(self, link: StreamLink, gap: GapState) -> None:
        record = self.record
        record.gaps[link.sender] = max(record.gaps.pop(link.sender, (0, 0)), (link.seqno, self._position.log.visible))
        if len(record.gaps) > _GAPS_MAX:
            del record.gaps[next(iter(record.gaps))]
        if gap is GapState.UNCHECKED:
            record.unchecked_until = max(record.unchecked_until, link.seq)
        self.log.note_gap(gap)
