"""The offsets of a streaming read, as Spark's checkpoint stores them."""

import time
from collections.abc import Mapping
from functools import cached_property
from typing import Final, Literal

import msgspec
from msgspec import Struct

from dep2p.api.control.encoding import fields_of
from dep2p.errors import ConfigError, QueueMessageNotFoundError
from dep2p.protocols.queues.operations.offsets import ReadMark
from dep2p.spark.options import LATEST, StreamReadOptions
from dep2p.spark.planning import LogSlice, ReadPlanner

_IDLE_S: Final = 0.1
"""Without a trigger interval, Spark would poll an idle queue every 10 ms."""


class _StreamOffset(Struct, frozen=True, kw_only=True, omit_defaults=True):
    version: Literal[1]
    marks: list[ReadMark] = []
    """Empty before the first batch."""
    origin: list[ReadMark] = []
    """Where the first batch starts. Spark stores only its end, and "latest" means another place after a restart."""


INITIAL_OFFSET: Final = fields_of(_StreamOffset(version=1))


class QueueStream:
    """The driver's side of one run of a query. It connects on first use, so Spark can pickle it before that."""

    def __init__(self, options: StreamReadOptions) -> None:
        """Raises ConfigError."""
        self.options: StreamReadOptions = options
        self._start = options.start(LATEST)
        self._end: list[ReadMark] | None = None
        self._reported: list[ReadMark] = []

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

    def close(self) -> None:
        """Close the connection, if there is one."""
        if "_planner" in vars(self):
            self._planner.close()

    def end_here(self) -> None:
        """Leave out the messages that are published from now on."""
        self._end = self._planner.locate(LATEST)

    def next_offset(self, start: Mapping[str, object], rows_max: int | None) -> Mapping[str, object]:
        """Return the end of the batch that begins at ``start``, or ``start`` itself if nothing is new."""
        before = _parsed(start).marks
        marks = self._planner.advance(before or self._origin, rows_max, self._end)
        self._report(before or self._origin)
        if marks == before:
            time.sleep(0 if self._end else _IDLE_S)
            return start
        return fields_of(_StreamOffset(version=1, marks=marks, origin=[] if before else self._origin))

    def last_offset(self) -> Mapping[str, object]:
        """Return the end of the queue, for a Spark that does not tell where the batch begins."""
        time.sleep(_IDLE_S)
        return fields_of(_StreamOffset(version=1, origin=self._possible_origin, marks=self._planner.locate(LATEST)))

    def latest_offset(self) -> Mapping[str, object] | None:
        """Return the ends that the last plan has seen, in the form of ``startingOffsets``."""
        ends = {str(partition): end for partition, end in self._planner.latest.items()}
        return {self.options.queue: ends} if ends else None

    def report_position(self, offset: Mapping[str, object]) -> None:
        """Tell the queue that the job has finished all messages before this offset, if the job has a name."""
        self._report(_parsed(offset).marks)

    def _report(self, marks: list[ReadMark]) -> None:
        if self.options.group_id and marks != self._reported:
            self._planner.report_position(self.options.group_id, marks)
            self._reported = marks

    def slices(self, start: Mapping[str, object], end: Mapping[str, object]) -> list[LogSlice]:
        """Return the tasks of a batch."""
        last = _parsed(end)
        if start == end:
            return []
        return self._planner.slices(_parsed(start).marks or last.origin or self._origin, last.marks)


def _parsed(offset: Mapping[str, object]) -> _StreamOffset:
    try:
        return msgspec.convert(offset, _StreamOffset)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"the checkpoint was written by another source or a newer dep2p ({error}): upgrade dep2p, or start with a "
            "new checkpoint"
        ) from None
