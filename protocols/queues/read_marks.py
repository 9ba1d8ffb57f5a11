"""Makes the marks of readers that keep their own position, and checks them when they come back. Pure.

Offsets alone cannot show a loss: they skip ahead at each start, and another log has the same ones. So a partition that
has such readers stores two notes. One has the highest offset of a removed message. The other has a random id of the
log, and the highest offset that each run of the broker has reported; a restored store lacks the latest of these.
"""

import re
import struct
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from dep2p.protocols.queues.admin import ReaderLag
from dep2p.protocols.queues.job_positions import (
    JOB_TIMEOUT_MS,
    REPORTED_MAX,
    JobPosition,
    JobReport,
    decode_jobs,
    encode_jobs,
)
from dep2p.protocols.queues.operations.offsets import READER_NAME, Loss, OffsetRange, ReadMark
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


def _next_version(jobs: dict[str, JobPosition], wall_us: int) -> int:
    """The clock orders the reports at copies that have not heard of each other's."""
    return min(REPORTED_MAX, max([wall_us, *(job.version + 1 for job in jobs.values())]))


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
        before, ahead, advanced_us = jobs.get(name), self._count(offset, end), wall_us
        if before is not None and before.offset == offset and ahead:  # a job that keeps failing reports at each start
            advanced_us = before.advanced_us or wall_us
        job = JobPosition(offset, end, ahead, advanced_us, timeout_ms or JOB_TIMEOUT_MS, _next_version(jobs, wall_us))
        self._store_jobs(jobs | {name: job})

    def forget_reader(self, name: str, wall_us: int) -> None:
        """Remove a job's position. Raises PartitionMovedError."""
        jobs = self._jobs()
        version = _next_version(jobs, wall_us)
        if jobs.pop(name, None) is not None and self._queue.options.capture:
            jobs[name] = JobPosition(0, 0, 0, version=version, is_forgotten=True)
        self._store_jobs(jobs)

    def reports(self, wall_us: int) -> list[JobReport]:
        """Describe the jobs to another copy."""
        return [
            JobReport(
                name,
                job.version,
                lag=self._count(job.offset, self._log.visible),
                idle_us=max(0, wall_us - (job.advanced_us or wall_us)),
                timeout_ms=min(job.timeout_ms, REPORTED_MAX),
                is_forgotten=job.is_forgotten,
            )
            for name, job in self._jobs().items()
        ]

    def merge(self, reports: Iterable[JobReport], wall_us: int) -> bool:
        """Take the later reports of a copy whose messages this one has, and return whether there were any.

        A job is placed as many messages before the end as it lags there. Raises PartitionMovedError.
        """
        jobs, end = self._jobs(), self._log.visible
        before = encode_jobs(jobs)
        for each in reports:
            if re.fullmatch(READER_NAME, each.name) and (
                each.name not in jobs or jobs[each.name].version < each.version
            ):
                offset = self._before_last(each.lag)
                ahead, advanced_us = self._count(offset, end), max(1, wall_us - each.idle_us)
                jobs[each.name] = JobPosition(
                    offset, end, ahead, advanced_us, each.timeout_ms, each.version, each.is_forgotten
                )
        if encode_jobs(jobs) == before:
            return False
        self._store_jobs(jobs)
        self._queue.track_removals(self._log)
        return True

    def _before_last(self, count: int) -> int:
        for low, high in reversed(self._log.stored(self._log.trimmed + 1, self._log.visible)):
            if count <= high - low + 1:
                return high - count
            count -= high - low + 1
        return self._log.trimmed

    def lags(self, wall_us: int) -> list[ReaderLag]:
        """Return the lag of each job in this partition."""
        return [self._lag(name, job, wall_us) for name, job in self._jobs().items() if not job.is_forgotten]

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
