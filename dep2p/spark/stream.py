"""The offsets of a streaming read, as Spark's checkpoint stores them."""

import time
from collections.abc import Mapping
from functools import cached_property
from typing import Final, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dep2p.api.control.encoding import fields_of
from dep2p.errors import ConfigError, QueueMessageNotFoundError
from dep2p.protocols.queues.admin import DescribeQueue
from dep2p.protocols.queues.operations.offsets import ReadMark
from dep2p.spark.copies import CaptureCopy, CaptureProgress
from dep2p.spark.options import EARLIEST, LATEST, StreamReadOptions
from dep2p.spark.planning import LogSlice, ReadPlanner

_IDLE_S: Final = 0.1
"""Without a trigger interval, Spark would poll an idle queue every 10 ms."""
_REPORT_EVERY_S: Final = 30.0
"""An idle job repeats its position, or the next message would make it look stopped."""


class _StreamOffset(Struct, frozen=True, kw_only=True, omit_defaults=True):
    version: Literal[1]
    marks: list[ReadMark] = []
    """Empty before the first batch."""
    origin: list[ReadMark] = []
    """Where the first batch starts. Spark stores only its end, and "latest" means another place after a restart.

    A batch that begins in another copy, or after repeats, has it too."""
    capture: CaptureProgress | None = None
    """Only for a capture that has other copies, as are the following."""
    origin_capture: CaptureProgress | None = None
    repeats: list[tuple[int, int]] = []
    count: int = 0


INITIAL_OFFSET: Final = fields_of(_StreamOffset(version=1))


class QueueStream:
    """The driver's side of one run of a query. It connects on first use, so Spark can pickle it before that."""

    def __init__(self, options: StreamReadOptions) -> None:
        """Raises ConfigError."""
        self.options: StreamReadOptions = options
        self._start = options.start(LATEST)
        self._end: list[ReadMark] | None = None
        self._reported: list[ReadMark] = []
        self._reported_s = 0.0
        self.initial_offset: Mapping[str, object] = _initial_offset(options.starting_position)
        self._described: CaptureCopy | None = None

    @cached_property
    def _planner(self) -> ReadPlanner:
        return ReadPlanner(self.options)

    @cached_property
    def _origin(self) -> list[ReadMark]:
        return self._planner.locate(self._start)

    @cached_property
    def _possible_origin(self) -> list[ReadMark]:
        """Options that no longer fit the queue are no error if a checkpoint overrides them. `slices` knows that."""
        try:
            return self._origin
        except (ConfigError, QueueMessageNotFoundError):
            return []

    def _copy(self) -> CaptureCopy:
        """Describing a distributed queue asks each shard, so only a capture is described again."""
        if self._described is None or self._described.is_capture:
            self._described = CaptureCopy(self._planner.connection)
        return self._described

    def close(self) -> None:
        """Close the connection, if there is one."""
        if "_planner" in vars(self):
            self._planner.close()

    def end_here(self) -> None:
        """Leave out the messages that are published from now on."""
        self._end = self._planner.locate(LATEST)

    def next_offset(self, start: Mapping[str, object], rows_max: int | None) -> Mapping[str, object]:
        """Return the end of the batch that begins at ``start``, or ``start`` itself if nothing is new."""
        try:
            return self._end_of_batch(start, rows_max)
        except QueueMessageNotFoundError:
            self._make_known()
            raise

    def _make_known(self) -> None:
        """A queue that was created again does not know the job that it stops, so `dep2p check` would not show it."""
        if self.options.group_id:
            jobs = self._planner.connection.ask(DescribeQueue(queue=self.options.queue)).readers
            if all(job.name != self.options.group_id for job in jobs):
                self._report(self._planner.locate(EARLIEST))

    def _end_of_batch(self, start: Mapping[str, object], rows_max: int | None) -> Mapping[str, object]:
        before, copy = _parsed(start), self._copy()
        first, progress = before.marks or self._origin, before.capture
        if progress and (entry := copy.entry(first[0], progress)):
            first, progress = [entry], progress.moved()
        marks = self._planner.advance(first, rows_max, self._end)
        self._report(first)
        progress = (progress or copy.progress_at(first[0])) if marks[0].log == first[0].log else None
        if marks == before.marks and progress == before.capture:
            time.sleep(0 if self._end else _IDLE_S)
            return start
        end = _StreamOffset(version=1, marks=marks, origin_capture=None if before.capture else progress)
        while progress:
            progress, repeats, count = copy.passed(progress, first[0].offset, end.marks[0])
            end = replace(end, capture=progress, repeats=list(repeats), count=count)
            if count or not repeats:
                break
            first, end = end.marks, replace(end, marks=self._planner.advance(end.marks, rows_max, self._end))
        return fields_of(replace(end, origin=[] if first == before.marks else first))

    def last_offset(self) -> Mapping[str, object]:
        """Return the end of the queue, for a Spark that does not tell where the batch begins."""
        time.sleep(_IDLE_S)
        self._report(self._reported)
        return fields_of(_StreamOffset(version=1, origin=self._possible_origin, marks=self._planner.locate(LATEST)))

    def latest_offset(self) -> Mapping[str, object] | None:
        """Return the ends that the last plan has seen, in the form of ``startingOffsets``."""
        ends = {str(partition): end for partition, end in self._planner.latest.items()}
        return {self.options.queue: ends} if ends else None

    def report_position(self, offset: Mapping[str, object]) -> None:
        """Tell the queue that the job has finished all messages before this offset, if the job has a name."""
        self._report(_parsed(offset).marks)

    def _report(self, marks: list[ReadMark]) -> None:
        is_due = marks != self._reported or time.monotonic() >= self._reported_s + _REPORT_EVERY_S
        if self.options.group_id and is_due:
            self._planner.report_position(self.options.group_id, self.options.group_timeout_ms, marks)
            self._reported, self._reported_s = marks, time.monotonic()

    def slices(self, start: Mapping[str, object], end: Mapping[str, object]) -> list[LogSlice]:
        """Return the tasks of a batch."""
        before, last = _parsed(start), _parsed(end)
        if start == end:
            return []
        if last.capture and (progress := before.capture or last.origin_capture):
            copy = self._copy()
            if copy.entry(last.marks[0], last.capture):
                return copy.replayed(progress, last.capture, last.count)
        first = (last.origin if last.capture else []) or before.marks or last.origin or self._origin
        return [replace(each, repeats=last.repeats) for each in self._planner.slices(first, last.marks)]


def marks_in(position: str) -> list[ReadMark]:
    """Return the mark of each partition in an offset's JSON. Raises ConfigError."""
    return _parsed(_initial_offset(position)).marks


def _initial_offset(position: str | None) -> Mapping[str, object]:
    if position is None:
        return INITIAL_OFFSET
    try:
        return fields_of(msgspec.json.decode(position, type=_StreamOffset))
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(
            f"the option startingPosition is no offset of this version of the source ({error}): give the last line of "
            "a file in a checkpoint's folder offsets"
        ) from None


def _parsed(offset: Mapping[str, object]) -> _StreamOffset:
    try:
        return msgspec.convert(offset, _StreamOffset)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"the checkpoint was written by another source or a newer dep2p ({error}): upgrade dep2p, or start with a "
            "new checkpoint"
        ) from None
