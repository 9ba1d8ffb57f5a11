"""Reads a node's own trace files for collectors, including the one that grows. One thread at a time calls it."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

from dep2p.base.files.presence import exists
from dep2p.base.system.files import open_descriptor, read_at
from dep2p.protocols.traces.collection import FRAME_BYTES_MAX, RUNS_MAX, ChunkPlace, RunPosition
lazy from dep2p.traces.files import SUFFIX, frames_from, parse_file_name


class WriterState(NamedTuple):
    """Where the node writes. The list of its files is read again whenever this changes."""

    directories: tuple[Path, ...]
    run: int = -1
    """The current or last run."""
    files: int = 0
    """The number of files that this run has begun."""
    is_writing: bool = False


class TraceFileReader:
    """Finds the frames that follow a collector's positions. It shares no lock with the writer."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._listed_at: WriterState | None = None
        self._runs: dict[int, dict[int, Path]] = {}
        self._ends: dict[int, RunPosition] = {}
        """For runs that have ended, a position that nothing follows."""

    def read(self, writer: WriterState, positions: Sequence[RunPosition], size_bytes: int) -> tuple[ChunkPlace, bytes]:
        """Return the oldest new frames: about ``size_bytes`` of one file. Raises ``OSError``."""
        if writer == self._listed_at:
            with contextlib.suppress(FileNotFoundError):  # the list is out of date
                return self._next(writer, positions, size_bytes)
        self._runs, self._ends, self._listed_at = self._list(writer), {}, writer
        try:
            return self._next(writer, positions, size_bytes)
        except FileNotFoundError:  # the writer has just removed its oldest file
            self._listed_at = None
            return ChunkPlace(has_more=True, runs=tuple(self._runs)), b""

    def _next(self, writer: WriterState, positions: Sequence[RunPosition], size_bytes: int) -> tuple[ChunkPlace, bytes]:
        known = {position.run: position for position in positions}
        runs, finished = tuple(self._runs), list[int]()
        for run, files in self._runs.items():
            position = known.get(run, RunPosition(run, 0, 0))
            if self._ends.get(run) != position:
                for number in (number for number in files if number >= position.file):
                    offset, data = _read(files[number], position.offset if number == position.file else 0, size_bytes)
                    if data:
                        has_more = len(data) >= size_bytes or number < max(files) or run != runs[-1]
                        found = RunPosition(run, number, offset)
                        return ChunkPlace(position=found, has_more=has_more, runs=runs, finished=tuple(finished)), data
            if not (writer.is_writing and run == writer.run):
                self._ends[run] = position
                finished.append(run)
        return ChunkPlace(runs=runs, finished=tuple(finished)), b""

    def _list(self, writer: WriterState) -> dict[int, dict[int, Path]]:
        """List the files of the newest runs by their final names, oldest first.

        A collector never returns to an earlier file, so the list must have no hole. One pass over a directory can miss
        a file that is renamed meanwhile, but two cannot. Files that are begun meanwhile are left for the next list.
        """
        runs: dict[int, dict[int, Path]] = {}
        for directory in writer.directories * 2:
            for path in directory.glob(f"date=*/hour=*/*{self._node}-*{SUFFIX}"):
                final = path.name.removeprefix(".")
                name = parse_file_name(final)
                if name is None or name.node != self._node or name.offset is not None or name.start_ns >= 2**63:
                    continue
                if path.is_symlink() and not exists(path):
                    continue
                if name.start_ns != writer.run or name.number < writer.files:
                    runs.setdefault(name.start_ns, {})[name.number] = path.with_name(final)
        return {run: dict(sorted(runs[run].items())) for run in sorted(runs)[-RUNS_MAX:]}


def _read(path: Path, offset: int, size_bytes: int) -> tuple[int, bytes]:
    """Return whole frames from ``offset`` on, and where they start."""
    try:
        file = open(path.with_name("." + path.name), "rb", opener=open_descriptor)  # first: the writer may rename it
    except FileNotFoundError:
        file = open(path, "rb", opener=open_descriptor)
    with file:
        return _frames(file, offset, size_bytes)


def _frames(file: BinaryIO, offset: int, size_bytes: int) -> tuple[int, bytes]:
    until = offset
    for start, end in frames_from(file, offset):
        if end - start <= FRAME_BYTES_MAX:
            until = end
        elif until == offset:
            offset = until = end
        else:
            break
        if until - offset >= size_bytes:
            break
    return offset, read_at(file.fileno(), until - offset, offset) if until > offset else b""
