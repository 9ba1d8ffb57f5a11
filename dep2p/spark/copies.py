"""Lets a stream move to another copy of a capture, by the `Position` with which durable subscriptions do.

The driver passes the author and seqno of each message through that position, which the checkpoint stores. In another
copy it starts at the first message, and the tasks leave out those that the position has had.
"""

import time
import zlib
from collections.abc import Iterator
from typing import Final

from msgspec import Struct, msgpack
from msgspec.structs import replace

from dep2p.errors import Dep2pError
from dep2p.protocols.capture.position import Position, Step
from dep2p.protocols.queues.admin import DescribeQueue
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.columns import IDENTITY, numbers_in
from dep2p.protocols.queues.operations.offsets import FindOffsets, OffsetRange, ReadColumns, ReadMark
from dep2p.protocols.queues.range_set import Ranges
from dep2p.spark.batches import pages
from dep2p.spark.connection import QueueConnection
from dep2p.spark.planning import ALL, LogSlice, report_loss

_OVERLAP_S: Final = 5.0
"""Copies store a message at slightly different times."""
_UNJOINED: Final = (
    "this copy of the capture begins after the last message that the query has read from another, so messages between "
    "them may be missing. Read a copy with a longer retention"
)
_DOUBTED: Final = (
    "a message that the previous copy of the capture lacked may have been taken for a repeat. Read that copy once "
    "`dep2p queue info` shows that it has caught up"
)


class CaptureProgress(Struct, frozen=True):
    """What a stream has read of the captured ``topics``, in any copy.

    ``aligned_s``: it has all that the other copies had stored by this Unix time.
    """

    topics: str
    position: bytes
    aligned_s: float = 0.0

    def opened(self) -> Position:
        """Return the position. Its ``log`` counts the moves, so a copy to which the stream returns is new again."""
        return msgpack.decode(zlib.decompress(self.position), type=Position)

    def moved(self) -> "CaptureProgress":
        """Return the progress at the start of another copy."""
        position = self.opened()
        return replace(self, position=_packed(replace(position, log=position.log + 1, fingerprints={}, doubted=set())))


def _packed(position: Position) -> bytes:
    return zlib.compress(msgpack.encode(position.for_saving()), 1)


def _has_had(position: Position, step: Step, at_s: float) -> bool:
    is_too_old = position.log > 1 and at_s < position.since_s
    return is_too_old or position.is_repeat(position.log, step.author, step.seqno, step.is_repaired)


class CaptureCopy:
    """The queue of a stream at this moment. Its methods raise as `report_loss`, and the errors of a call."""

    def __init__(self, connection: QueueConnection) -> None:
        self._connection, self._options = connection, connection.options
        self._queue = connection.ask(DescribeQueue(queue=self._options.queue))
        self.is_capture: bool = bool(self._queue.options.capture)
        ages_s = [each.aligned_age_s for each in self._queue.copies]
        self._aligned_s = min((0 if age is None else time.time() - age - _OVERLAP_S for age in ages_s), default=0)

    def progress_at(self, mark: ReadMark) -> CaptureProgress | None:
        """Return the progress of a stream that has passed all before a mark; None if there is no copy to move to."""
        options = self._queue.options
        if not self._queue.copies or options.capture_last:
            return None
        try:
            self._connection.ask(ReadColumns(queue=self._options.queue, after=mark.offset, until=mark, identify=True))
        except (Dep2pError, ValueError) as error:
            if "identify" not in str(error):  # daemons before 0.5 refuse the field
                raise
            return None
        position, whole = Position(log=1), self._range(ALL)
        if whole.loss:  # another copy may still have what this one has removed
            position.since_s = next((at_s for _, at_s in self._steps(1, 0, whole.until)), time.time())
        for step, _ in self._steps(1, 0, mark):
            position.take(replace(step, previous=1) if whole.loss and step.author not in position.marks else step)
        return CaptureProgress(options.capture, _packed(position))

    def entry(self, mark: ReadMark, progress: CaptureProgress) -> ReadMark | None:
        """Return this queue's start if the mark is from another copy of the same capture."""
        options = self._queue.options
        if options.capture != progress.topics or options.capture_last or self._range(0).until.log == mark.log:
            return None
        whole, position = self._range(ALL), progress.moved().opened()
        if whole.loss or not self._queue.copies:
            first = next(self._steps(position.log, 0, whole.until), None)
            if first is None or not _has_had(position, *first):
                report_loss(self._options, 0, _UNJOINED)
        return self._connection.ask(FindOffsets(queue=self._options.queue)).until

    def passed(self, progress: CaptureProgress, after: int, until: ReadMark) -> tuple[CaptureProgress, Ranges, int]:
        """Return the progress after a range, the offsets in it that are repeats, and the number of the others."""
        position, repeats, count = progress.opened(), Ranges(), 0
        for step, at_s in self._steps(position.log, after, until):
            if step.author and position.log > 1 and _has_had(position, step, at_s):
                repeats.add(step.seq)
                if at_s >= position.since_s:
                    is_doubtful = at_s >= progress.aligned_s and position.may_have_forgotten(step)
                    position.take(replace(step, is_repeat=True, is_doubtful=is_doubtful))
            else:
                count += 1
                position.take(step)
        if position.doubted and not until.ahead:
            report_loss(self._options, 0, _DOUBTED)
            position.take(Step(position.log, until.offset, ends_doubt=True))
        aligned_s = progress.aligned_s if until.ahead else max(progress.aligned_s, self._aligned_s)
        return CaptureProgress(progress.topics, _packed(position), aligned_s), repeats, count

    def replayed(self, start: CaptureProgress, end: CaptureProgress, count: int) -> list[LogSlice]:
        """Return the task that reads a batch of ``count`` messages, which was planned in another copy."""
        before, after, whole, wanted = start.moved().opened(), end.moved().opened(), self._range(ALL), Ranges()
        for step, at_s in self._steps(0, 0, whole.until):
            if step.author and _has_had(after, step, at_s) and not _has_had(before, step, at_s):
                wanted.add(step.seq)
        if wanted.items != count:
            cause = (
                f"the interrupted batch had {count} messages in another copy of the capture, and has {wanted.items} in "
                "this one. Start the other copy's daemon, so that this one can catch up, or finish the batch there"
            )
            report_loss(self._options, 0, cause)
        if not wanted:
            return []
        low, high = next(iter(wanted))[0], wanted.last
        found = self._range(ALL, low - 1, high)
        return [LogSlice(0, found.after, found.until, found.count, wanted.outside(low, high))]

    def _range(self, count: int, after: int = 0, last: int | None = None) -> OffsetRange:
        request = FindOffsets(queue=self._options.queue, after=after, items_max=count, offset_max=last)
        return self._connection.ask(request)

    def _steps(self, log: int, after: int, until: ReadMark) -> Iterator[tuple[Step, float]]:
        """Yield each message with the time at which a copy first stored it. One that was not captured has no author."""
        request = ReadColumns(queue=self._options.queue, after=after, until=until, identify=True)
        for page in pages(self._connection, request):
            first_us = [repaired_us(raw) for raw in page.attributes]
            offsets, times_us, indexes = map(numbers_in, (page.offsets, page.published_us, page.attribute_indexes))
            for offset, at_us, index, (author, seqno) in zip(
                offsets, times_us, indexes, IDENTITY.iter_unpack(page.bodies), strict=True
            ):
                step = Step(log, offset, author if seqno else b"", seqno, is_repaired=bool(first_us[index]))
                yield step, (first_us[index] or at_us) / 1e6
