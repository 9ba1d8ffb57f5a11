"""The offsets of a streaming read, as Spark's checkpoint stores them."""

import time
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Final, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dep2p.client.reconnection.outages import NOT_NOW
from dep2p.control.encoding import fields_of
from dep2p.control.errors import code_of
from dep2p.errors import ConfigError, Dep2pError, QueueMessageNotFoundError, QueueNotFoundError
from dep2p.protocols.queues.admin import DescribeQueue
from dep2p.protocols.queues.operations.offsets import ReadMark
from dep2p.spark.copies import CaptureCopy, CaptureProgress
from dep2p.spark.copy_choice import choose_copy, is_elsewhere
from dep2p.spark.options import EARLIEST, LATEST, StreamReadOptions
from dep2p.spark.planning import LogSlice, ReadPlanner

_PATIENCE_MS: Final = 10_000
"""How long a stream waits for another member's copy before it looks for a third."""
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
    """Only for a capture, as are the following."""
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
        self._may_choose = options.peer is None and options.realm is not None
        self._has_chosen = False
        self._peer: str | None = None
        """The member whose copy the stream has chosen; None if it reads what the options name."""

    @cached_property
    def _planner(self) -> ReadPlanner:
        if self._peer is None:
            return ReadPlanner(self.options, is_first=not self._has_chosen)
        patience_ms = min(_PATIENCE_MS, self.options.retry_timeout_ms)
        return ReadPlanner(replace(self.options, peer=self._peer, retry_timeout_ms=patience_ms), is_first=False)

    @cached_property
    def _origin(self) -> list[ReadMark]:
        return self._planner.locate(self._start)

    def _copy(self) -> CaptureCopy:
        """Describing a distributed queue asks each shard, so only a capture is described again."""
        if self._described is None or self._described.topics:
            self._described = CaptureCopy(self._planner.connection)
        return self._described

    def _choose(self, offset: _StreamOffset) -> bool:
        """Turn to the best copy for an offset, and return whether that is another than before."""
        log = offset.marks[0].log if offset.marks else None
        peer = choose_copy(self.options, log, offset.capture, is_first=not self._has_chosen)
        self._has_chosen = True
        if peer == self._peer:
            return False
        self.close()
        for cached in ("_planner", "_origin"):
            vars(self).pop(cached, None)
        self._peer, self._described = peer, None
        return True

    def _at_a_live_copy[T](self, offset: _StreamOffset, plan: Callable[[CaptureCopy], T]) -> T:
        """Plan in the present copy, or in another if that has gone."""
        if not self._may_choose:
            return plan(self._copy())
        if not self._has_chosen:
            self._choose(offset)
        started_s = time.monotonic()
        while True:
            try:
                copy = self._copy()
                if copy.topics and offset.marks and copy.log != offset.marks[0].log and self._choose(offset):
                    copy = self._copy()
                return plan(copy)
            except ConfigError, QueueMessageNotFoundError:
                raise
            except Dep2pError as error:
                is_own = self._peer is None and not isinstance(error, QueueNotFoundError)
                if is_own and not is_elsewhere(self._planner.connection):
                    raise
                has_time = time.monotonic() - started_s < self.options.retry_timeout_ms / 1_000
                if not self._choose(offset) and not (has_time and code_of(error) in NOT_NOW):
                    raise

    def would_move(self) -> bool:
        """Return whether the starting position goes on in another copy. Raises the errors of a call to the queue."""
        start = _parsed(self.initial_offset)
        copy = self._at_a_live_copy(start, lambda copy: copy)
        return start.capture is not None and copy.is_another(start.marks[0], start.capture)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if "_planner" in vars(self):
            self._planner.close()

    def end_here(self) -> None:
        """Leave out the messages that are published from now on."""
        self._end = self._at_a_live_copy(_parsed(self.initial_offset), lambda _copy: self._planner.locate(LATEST))

    def next_offset(self, start: Mapping[str, object], rows_max: int | None) -> Mapping[str, object]:
        """Return the end of the batch that begins at ``start``, or ``start`` itself if nothing is new."""
        try:
            return self._at_a_live_copy(_parsed(start), partial(self._end_of_batch, start, rows_max))
        except QueueMessageNotFoundError:
            self._make_known()
            raise

    def _make_known(self) -> None:
        """A queue that was created again does not know the job that it stops, so `dep2p check` would not show it."""
        if self.options.group_id:
            jobs = self._planner.connection.ask(DescribeQueue(queue=self.options.queue)).readers
            if all(job.name != self.options.group_id for job in jobs):
                self._report(self._planner.locate(EARLIEST))

    def _end_of_batch(
        self, start: Mapping[str, object], rows_max: int | None, copy: CaptureCopy
    ) -> Mapping[str, object]:
        before = _parsed(start)
        first, progress = before.marks or self._origin, before.capture
        if progress is None:
            copy.require_own(first[0])
        elif copy.is_another(first[0], progress):
            entry, progress = copy.enter(first[0], progress)
            first = [entry]
        if self._end and copy.topics and self._end[0].log != copy.log:
            self._end = self._planner.locate(LATEST)
        # A new query is not due the messages that retention removes while it starts.
        starts_with_history = self._start == EARLIEST or isinstance(self._start, float)
        self._planner.reads_what_remains = starts_with_history and not before.marks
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

    def latest_offset(self) -> Mapping[str, object] | None:
        """Return the ends that the last plan has seen, in the form of ``startingOffsets``."""
        ends = {str(partition): end for partition, end in self._planner.latest.items()}
        return {self.options.queue: ends} if ends else None

    def report_start(self) -> None:
        """Report the starting position of a named job, at the copy to which its offsets belong."""
        start = _parsed(self.initial_offset)
        copy = self._at_a_live_copy(replace(start, capture=None), lambda copy: copy)
        if copy.log in (None, start.marks[0].log):
            self._report(start.marks)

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
        if last.capture is None:
            slices = self._planner.slices(before.marks or last.origin or self._origin, last.marks)
        else:
            slices = self._at_a_live_copy(last, partial(self._slices_of_capture, before, last))
        reads_what_remains = self._planner.reads_what_remains
        return [replace(each, peer=self._peer, reads_what_remains=reads_what_remains) for each in slices]

    def _slices_of_capture(self, before: _StreamOffset, last: _StreamOffset, copy: CaptureCopy) -> list[LogSlice]:
        progress = before.capture or last.origin_capture
        if progress and last.capture and copy.is_another(last.marks[0], last.capture):
            return copy.replayed(progress, last.capture, last.count)
        first = last.origin or before.marks or self._origin
        return [replace(each, repeats=last.repeats) for each in self._planner.slices(first, last.marks)]


def marks_in(position: str) -> list[ReadMark]:
    """Return the mark of each partition in an offset's JSON. Raises ConfigError."""
    return _parsed(_initial_offset(position)).marks


def is_same_position(one: str, other: str) -> bool:
    """Compare two offsets in JSON, whatever their spelling. Raises ConfigError."""
    return _initial_offset(one) == _initial_offset(other)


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
