"""Decides which messages a batch has, and divides them among tasks."""

import logging
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dep2p.errors import ConfigError, QueueMessageNotFoundError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.admin import DescribeQueue
from dep2p.protocols.queues.operations.offsets import FindOffsets, OffsetRange, ReadMark
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import EARLIEST, LATEST, BatchReadOptions, Boundary, ConnectorOptions, SourceOptions

_logger = logging.getLogger("dep2p.spark")

ALL: Final = 2**53
_TASK_ROWS: Final = 125_000
_LOSSES: Final = {
    "removed": "messages were removed before they were read, by retention, a TTL or `dep2p queue empty`. "
    "Keep them longer with `dep2p queue retain`",
    "restored": "the queue was restored from a backup, so messages may be missing or come again. "
    "Start with a new checkpoint",
    "replaced": "the offsets belong to another log: the queue was created again, or this is another member's copy. "
    "Read the original queue, or start with a new checkpoint",
}


class LogSlice(Struct, frozen=True):
    """The messages that one task reads."""

    partition: int
    after: int
    until: ReadMark
    count: int
    repeats: Sequence[tuple[int, int]] = ()
    """The ranges of offsets to leave out, because the query got their messages from another copy."""
    peer: str | None = None
    """The member whose copy the driver has chosen."""
    reads_what_remains: bool = False


class BatchTask(Struct, frozen=True):
    """A task of a batch read. Spark plans a view only once, so each query's tasks look for the present ends."""

    partition: int
    after: ReadMark | None
    """None for the first task of a partition."""
    until: ReadMark | None
    """None for the last."""
    takes_new_partitions: bool = False


def report_loss(options: ConnectorOptions, partition: int, cause: str) -> None:
    """Raise QueueMessageNotFoundError, or log a warning if the options accept losses."""
    text = f"data loss in partition {partition} of the queue {options.queue!r}: {cause}"
    if options.fail_on_data_loss:
        raise QueueMessageNotFoundError(f"{text}. To go on with what remains, set failOnDataLoss to false")
    _logger.warning("%s", one_line(text))


class ReadPlanner:
    """Plans the reads of one queue. A position in the queue is a list with a mark for each partition."""

    def __init__(self, options: SourceOptions, *, is_first: bool = True) -> None:
        self._options = options
        self.connection: QueueConnection = QueueConnection(options, is_first=is_first)
        self.latest: dict[int, int] = {}
        """The offset after the last one that each partition has reported."""
        self.reads_what_remains: bool = options.reads_what_remains

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()

    def locate(self, boundary: Boundary) -> list[ReadMark]:
        """Return the position that an option names. Raises ConfigError if it does not fit the queue."""
        name = self._options.queue
        queue = self.connection.ask(DescribeQueue(queue=name)).options
        if queue.capture_last and self._options.fail_on_data_loss:
            raise ConfigError(
                f"the queue {name!r} removes replaced values, so a batch that runs again may lack rows: capture the "
                "topics without --last-only, or set failOnDataLoss to false"
            )
        partitions = range(queue.partitions)
        if not isinstance(boundary, dict):
            return [self._locate(each, boundary) for each in partitions]
        if sorted(boundary) != list(partitions):
            raise ConfigError(
                f"offsets are given for the partitions {sorted(boundary)}, but the queue {name!r} has 0 to "
                f"{partitions[-1]}: give one for each, with {EARLIEST} for earliest and {LATEST} for latest"
            )
        return [self._locate(each, boundary[each]) for each in partitions]

    def _locate(self, partition: int, place: int | float) -> ReadMark:
        if isinstance(place, float) or place < 0:
            start = "start" if place == EARLIEST else "end" if place == LATEST else place
            return self.connection.ask(FindOffsets(queue=self._options.queue, partition=partition, start=start)).until
        mark = self._checked(partition, self._range(partition, max(0, place - 1), 0)).until
        if mark.offset < place - 1:
            report_loss(self._options, partition, f"the offset {place} is beyond its end. Give at most {mark.end + 1}")
        return mark

    def advance(
        self, start: Sequence[ReadMark], rows_max: int | None, end: Sequence[ReadMark] | None
    ) -> list[ReadMark]:
        """Return the position after the next batch, which does not pass ``end``.

        The partitions share ``rows_max`` in proportion to their backlogs. A loss fails here, before Spark records the
        batch; one that the options accept is logged by `slices`.
        """
        ranges = self._ranges(start, end)
        backlog = sum(each.count for each in ranges)
        left = min(backlog, rows_max or ALL)
        marks: dict[int, ReadMark] = {}
        for partition, found in sorted(enumerate(ranges), key=lambda each: each[1].count):
            share = -(-left * found.count // max(1, backlog))  # rounded up, so that a small backlog is not starved
            left, backlog = left - share, backlog - found.count
            if share < found.count:
                found = self._range(partition, _position(start, partition), share)
            if self._options.fail_on_data_loss:
                self._checked(partition, found)
            is_unchanged = partition < len(start) and not found.count and not found.loss
            marks[partition] = start[partition] if is_unchanged else found.until
        return [marks[each] for each in range(len(marks))]

    def slices(self, start: Sequence[ReadMark], end: Sequence[ReadMark]) -> list[LogSlice]:
        """Divide the messages between two positions among tasks."""
        ranges: dict[int, OffsetRange] = {}
        for partition, found in enumerate(self._ranges(start, end)):
            self._checked(partition, found)
            if not found.loss:
                self._checked(partition, self._range(partition, end[partition], 0))
            if found.count and found.until.log == end[partition].log:
                ranges[partition] = found
        total = sum(each.count for each in ranges.values())
        task_rows = min(_TASK_ROWS, -(-total // self._options.min_partitions))
        return [each for partition, found in ranges.items() for each in self._divided(partition, found, task_rows)]

    def present(self, task: BatchTask, first: Boundary, last: Boundary) -> list[LogSlice]:
        """Return what a task has to read now, within the boundaries of the options."""
        partition = task.partition
        low, high = (
            mark or self._locate(partition, each[partition] if isinstance(each, dict) else each)
            for mark, each in ((task.after, first), (task.until, last))
        )
        if task.until:
            self._checked(partition, self._range(partition, task.until, 0))
        found = self._checked(partition, self._range(partition, low, ALL, high.offset))
        slices = [LogSlice(partition, found.after, found.until, found.count)]
        if task.takes_new_partitions and partition + 1 < found.partitions and not isinstance(last, dict):
            start = EARLIEST if isinstance(first, dict) else first
            slices += self.present(BatchTask(partition + 1, None, None, True), start, last)
        return slices

    def report_position(self, reader: str, timeout_ms: int, marks: Sequence[ReadMark]) -> None:
        """Tell the queue how far a job has come, for `dep2p queue info`."""
        for partition, mark in enumerate(marks):
            position = FindOffsets(queue=self._options.queue, partition=partition, after=mark)
            self.connection.ask(replace(position, reader=reader, reader_timeout_ms=timeout_ms))

    def _divided(self, partition: int, whole: OffsetRange, task_rows: int) -> list[LogSlice]:
        """The last slice expects all that the others lack, so its task notices a removal during these calls."""
        slices: list[LogSlice] = []
        after, left = whole.after, whole.count
        for tasks in range(-(-left // task_rows), 1, -1):
            part = self._range(partition, after, left // tasks, whole.until.offset)
            slices.append(LogSlice(partition, after, part.until, part.count))
            after, left = part.until.offset, left - part.count
        return [*slices, LogSlice(partition, after, whole.until, left)]

    def _ranges(self, start: Sequence[ReadMark], end: Sequence[ReadMark] | None) -> list[OffsetRange]:
        def of(partition: int) -> OffsetRange:
            return self._range(partition, _position(start, partition), ALL, end[partition].offset if end else None)

        first = of(0)
        return [first, *map(of, range(1, min(first.partitions, len(end) if end else ALL)))]

    def _range(self, partition: int, after: ReadMark | int, count: int, offset_max: int | None = None) -> OffsetRange:
        found = self.connection.ask(
            FindOffsets(
                queue=self._options.queue, partition=partition, after=after, items_max=count, offset_max=offset_max
            )
        )
        self.latest[partition] = found.until.end + 1
        return found

    def _checked(self, partition: int, found: OffsetRange) -> OffsetRange:
        if found.loss and not (found.loss == "removed" and self.reads_what_remains):
            report_loss(self._options, partition, _LOSSES[found.loss])
        return found


def _position(marks: Sequence[ReadMark], partition: int) -> ReadMark | int:
    """A partition that an expansion has added is read from its beginning."""
    return marks[partition] if partition < len(marks) else 0


def batch_tasks(options: BatchReadOptions) -> list[BatchTask]:
    """Plan a batch read. Raises ConfigError, and the errors of a call to the queue."""
    first, last = options.start(EARLIEST), options.end()
    if first == LATEST or last == EARLIEST:
        raise ConfigError("a batch read from latest, or up to earliest, has no rows: leave that option out")
    with closing(ReadPlanner(options)) as planner:
        start, end = planner.locate(first), planner.locate(last)
        if any(low.offset > high.offset for low, high in zip(start, end, strict=False)):
            raise ConfigError("the read ends before it starts: check its starting and ending options")
        slices = planner.slices(start, end)
    tasks: list[BatchTask] = []
    for partition in range(len(end)):
        cuts = [each.until for each in slices if each.partition == partition][:-1]
        tasks += [BatchTask(partition, after, until) for after, until in pairwise([None, *cuts, None])]
    return [*tasks[:-1], replace(tasks[-1], takes_new_partitions=True)]


def present_slices(options: BatchReadOptions, task: BatchTask) -> list[LogSlice]:
    """Return what a task has to read now. Raises as `report_loss`, and the errors of a call to the queue."""
    with closing(ReadPlanner(options, is_first=False)) as planner:
        return planner.present(task, options.start(EARLIEST), options.end())
