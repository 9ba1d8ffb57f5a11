"""Makes the marks of readers that keep their own position, and checks them when they come back. Pure.

Offsets alone cannot show a loss: they skip ahead at each start, and another log has the same ones. So a partition that
has such readers stores two notes. One has the highest offset of a removed message. The other has a random id of the
log, and the highest offset that each run of the broker has reported; a restored store lacks the latest of these.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from dep2p.protocols.queues.admin import ReaderLag
from dep2p.protocols.queues.job_positions import JOB_TIMEOUT_MS, JobPosition, decode_jobs, encode_jobs
from dep2p.protocols.queues.operations.offsets import Loss, OffsetRange, ReadMark
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue

_ID_BYTES: Final = 8
_RUN: Final = struct.Struct(">QQ")
_RUNS_MAX: Final = 256
_NOTE_PREFIX: Final = "reported-"


def is_read_by_offset(queue: Queue) -> bool:
    """Whether a reader without a channel has ever asked for the queue's offsets."""
    return any(name.startswith(_NOTE_PREFIX) for name in queue.notes)


def reader_lags(queue: Queue, wall_us: int) -> tuple[ReaderLag, ...]:
    """Return the lag of each job that has reported its position."""
    logs = queue.logs.values() if is_read_by_offset(queue) else ()
    return summed_lags(each for log in logs for each in ReadMarks(queue, log).lags(wall_us))


def summed_lags(of_partitions: Iterable[ReaderLag]) -> tuple[ReaderLag, ...]:
    """Add up the lags of each job."""
    by_name: dict[str, list[ReaderLag]] = defaultdict(list)
    for each in of_partitions:
        by_name[each.name].append(each)
    return tuple(
        ReaderLag(
            name=name,
            lag=sum(each.lag for each in lags),
            stalled_s=max(each.stalled_s for each in lags),
            is_stopped=any(each.is_stopped for each in lags),
            is_overtaken=any(each.is_overtaken for each in lags),
        )
        for name, lags in sorted(by_name.items())
    )


class ReadMarks:
    """The marks of one partition, as its notes are at this moment."""

    def __init__(self, queue: Queue, log: PartitionLog) -> None:
        self._queue = queue
        self._log = log
        self._name = f"{_NOTE_PREFIX}{queue.partition_ids.index(log.id)}"
        note = queue.notes.get(self._name, b"")
        if len(note) % _RUN.size != _ID_BYTES:
            note = b""
        self._id = int.from_bytes(note[:_ID_BYTES])
        self._ends: dict[int, int] = dict(_RUN.iter_unpack(note[_ID_BYTES:]))
        """By run, oldest first."""

    def knows(self, mark: ReadMark) -> bool:
        """Whether the mark's offsets mean the same messages as when it was made."""
        return mark.log == self._id and mark.end <= self._ends.get(mark.run, -1)

    def range_after(self, position: ReadMark | int, count: int, offset_max: int | None, random_id: int) -> OffsetRange:
        """Return the next ``count`` messages at most. The notes must be committed before a reader gets the range.

        Raises PartitionMovedError.
        """
        log = self._log
        after, loss = self._resume(position)
        last, left = after, count
        for low, high in log.stored(after + 1, log.visible if offset_max is None else min(offset_max, log.visible)):
            if not left:
                break
            last = min(high, low + left - 1)
            left -= last - low + 1
        run = self._report_end(random_id)
        until = ReadMark(offset=last, end=log.visible, ahead=self._count(last, log.visible), log=self._id, run=run)
        return OffsetRange(after=after, until=until, count=count - left, loss=loss, partitions=len(self._queue.logs))

    def note_reader(self, name: str, offset: int, timeout_ms: int, wall_us: int) -> None:
        """Store a job's position. The partition keeps those that were reported last. Raises PartitionMovedError."""
        jobs, end = self._jobs(), self._log.visible
        before, ahead, advanced_us = jobs.pop(name, None), self._count(offset, end), wall_us
        if before is not None and before.offset == offset and ahead:  # a job that keeps failing reports at each start
            advanced_us = before.advanced_us or wall_us
        self._store_jobs(jobs | {name: JobPosition(offset, end, ahead, advanced_us, timeout_ms or JOB_TIMEOUT_MS)})

    def forget_reader(self, name: str) -> None:
        """Remove a job's position. Raises PartitionMovedError."""
        self._store_jobs({each: job for each, job in self._jobs().items() if each != name})

    def lags(self, wall_us: int) -> list[ReaderLag]:
        """Return the lag of each job in this partition."""
        return [self._lag(name, job, wall_us) for name, job in self._jobs().items()]

    def _lag(self, name: str, job: JobPosition, wall_us: int) -> ReaderLag:
        lag, stalled_s = self._count(job.offset, self._log.visible), 0.0
        # A queue of last values removes replaced ones on purpose.
        is_overtaken = self._has_removed_after(job) and not self._queue.options.capture_last
        if job.advanced_us is not None and (lag or is_overtaken):
            stalled_s = max(0, wall_us - job.advanced_us) / 1e6
        is_stopped = stalled_s > job.timeout_ms / 1_000
        return ReaderLag(name=name, lag=lag, stalled_s=stalled_s, is_stopped=is_stopped, is_overtaken=is_overtaken)

    def _jobs(self) -> dict[str, JobPosition]:
        return decode_jobs(self._queue.notes.get(f"{self._name}-readers", b""))

    def _store_jobs(self, jobs: dict[str, JobPosition]) -> None:
        self._queue.require_unfrozen()
        self._queue.set_note(f"{self._name}-readers", encode_jobs(jobs))

    def _resume(self, position: ReadMark | int) -> tuple[int, Loss]:
        log = self._log
        if isinstance(position, int):
            removed = min(log.trimmed, self._queue.last_removed(log) or log.trimmed)  # a trim passes skipped offsets
            return min(position, log.visible), "removed" if position < removed else ""
        if position.log != self._id:
            return log.trimmed, "replaced"
        if not self.knows(position):
            return min(position.offset, log.visible), "restored"
        return position.offset, "removed" if self._has_removed_after(position) else ""

    def _has_removed_after(self, position: ReadMark | JobPosition) -> bool:
        has_fewer = self._count(position.offset, position.end) < position.ahead
        return has_fewer or self._queue.last_removed(self._log) > position.end

    def _count(self, after: int, until: int) -> int:
        return sum(high - low + 1 for low, high in self._log.stored(after + 1, until))

    def _report_end(self, random_id: int) -> int:
        """Note that a reader learns the log's present end; return the run that first reported it."""
        log = self._log
        run, end = next(reversed(self._ends.items()), (0, -1))
        if end == log.visible:
            return run
        self._queue.require_unfrozen()  # the copy of a moving shard would lack the note
        self._id, log.run = self._id or random_id, log.run or random_id
        self._ends[log.run] = log.visible
        runs = [_RUN.pack(*each) for each in self._ends.items()][-_RUNS_MAX:]
        self._queue.set_note(self._name, self._id.to_bytes(_ID_BYTES) + b"".join(runs))
        self._queue.track_removals(log)
        return log.run
