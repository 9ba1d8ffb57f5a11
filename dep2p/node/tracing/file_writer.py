"""The files of a trace: frames appended, files rolled, old ones removed. Called in a worker thread, one at a time."""

import logging
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import zstandard

from dep2p.base.seams import time
from dep2p.base.system.files import open_descriptor, replace_file
from dep2p.base.system.locks import lock_file
from dep2p.node.tracing.settings import TraceSettings
from dep2p.node.tracing.state import StandingFacts
from dep2p.traces.files import FRAME_EVENTS, SUFFIX, FileName, encode_frame, parse_file_name, partition_of
from dep2p.traces.salvage import salvage
from dep2p.traces.schema import HEARTBEAT_S, SCHEMA_VERSION, DroppedEvent, TraceEvent

logger: logging.Logger = logging.getLogger("dep2p.tracing")

_LEVEL: Final = 1
"""The level of zstd: takes three quarters of the time of level 3 on these lines, and no more bytes."""
_HOUR_US: Final = 3_600_000_000
_QUIET_US_MAX: Final = (HEARTBEAT_S + 3) * 1_000_000


class TraceFiles:
    """The files of one run of a node. Only `open` raises ``OSError``: other failed writes are counted."""

    def __init__(
        self,
        directory: Path,
        node: str,
        start_ns: int,
        settings: TraceSettings,
        *,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        """``clock``: seconds, for the time after which a file is complete."""
        self.directory = directory
        self.counters: Counter[str] = Counter()
        self.error: str = ""
        """The error of the last write; empty when it succeeded."""
        self._node = node
        self._start_ns = start_ns
        self._settings = settings
        self._clock = clock
        self._compressor = zstandard.ZstdCompressor(level=_LEVEL, write_checksum=True)
        self._file: _Growing | None = None
        self._number = 0
        self._seq = 0
        self._last_t_us: int | None = None
        self._hour_end_us = 0
        self._lost: Counter[str] = Counter()

    @property
    def events(self) -> int:
        """The number of events written in this run."""
        return self._seq

    @property
    def begun(self) -> int:
        """The number of files that this run has created."""
        return self._number

    @property
    def growing(self) -> Path | None:
        """The file that is written now, by the name that it will have."""
        return None if self._file is None else self._file.path

    def open(self, first_t_us: int) -> None:
        """Make the directory, complete files of an earlier run, make room, and begin the first file.

        ``first_t_us``: the time of the event that comes first. Raises ``OSError``.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        found = salvage(self.directory, self._node)
        if found.finished or found.emptied:
            logger.info(
                "finished %d trace files of a run that was killed; %d bytes of incomplete frames were dropped",
                len(found.finished),
                found.cut_bytes,
            )
        self.counters["files_salvaged"] += len(found.finished)
        self._remove_old()
        self._file = self._open_file(first_t_us)

    def write(
        self, events: Sequence[TraceEvent], lost: Mapping[str, int], now_us: int, state: StandingFacts | None = None
    ) -> None:
        """Append events, and the number of lost ones before them; complete the file when it is time.

        ``state``: that before the events, from which each new file gets its restatement.
        """
        self._lost.update(lost)
        if self._file is not None and self._clock() - self._file.opened_s >= self._settings.roll_s:
            self._complete()
        start = applied = 0

        def opening(t_us: int) -> list[TraceEvent]:
            """Return what must precede an event at this time: nothing, unless it begins a further file."""
            nonlocal state, applied
            if t_us >= self._hour_end_us:
                self._complete()
            if state is None or self._last_t_us is None or (self._file is not None and self._file.size_bytes):
                return []
            state, applied = state.after(events[applied:start]), start
            # The state has held since the last event, so a quiet node's files cover the time between them, too.
            since_us = self._last_t_us if 0 <= t_us - self._last_t_us <= _QUIET_US_MAX else t_us
            return state.restated(self._node, max(since_us, _hour_end(t_us) - _HOUR_US), self._settings.sample)

        while start < len(events):
            frame = _within_hour(events[start : start + FRAME_EVENTS])
            self._write_frame(opening(frame[0].t), frame)
            start += len(frame)
        if self._lost:
            t_us = events[-1].t if events else now_us
            reported = Counter(self._lost)
            self._lost.clear()
            reports = [DroppedEvent(SCHEMA_VERSION, self._node, 0, t_us, n, reason) for reason, n in reported.items()]
            if self._write_frame(opening(t_us), reports):
                self.counters["drops_reported"] += sum(reported.values())
            else:
                self._lost.clear()  # the event about lost events does not count as one
                self._lost.update(reported)

    def finish(self) -> None:
        """Complete the file. Nothing is written after that."""
        self._complete()

    def _write_frame(self, opening: Sequence[TraceEvent], events: Sequence[TraceEvent]) -> bool:
        """Number events and append them with their opening, or nothing; return False, and count them, if it failed."""
        both = [*opening, *events] if opening else events
        seq, self._last_t_us = self._seq, events[-1].t
        for event in both:
            event.seq = seq
            seq += 1
        starts = range(0, len(both), FRAME_EVENTS)
        frame = b"".join([encode_frame(both[at : at + FRAME_EVENTS], self._compressor) for at in starts])
        try:
            if self._file is None:
                self._file = self._open_file(events[0].t)
            self._file.append(frame)
        except OSError as error:
            self._failed(error, events)
            return False
        self._seq = seq
        self.counters["events"] += len(both)
        self.counters["bytes"] += len(frame)
        if self.error:
            logger.warning(
                "writing the trace in %s has resumed; %d events were lost", self.directory, self._lost_on_disk
            )
            self.error = ""
        if self._file.size_bytes >= self._settings.roll_bytes:
            self._complete()
        return True

    @property
    def _lost_on_disk(self) -> int:
        return self.counters["events_dropped_write_failed"]

    def _failed(self, error: OSError, events: Sequence[TraceEvent]) -> None:
        reason = error.strerror or str(error)
        if not self.error:
            logger.warning(
                "cannot write the trace in %s (%s): its events are lost until that works again",
                self.directory,
                reason,
            )
        self.error = reason
        self.counters["write_errors"] += 1
        count = sum(not isinstance(event, DroppedEvent) for event in events)
        self.counters["events_dropped_write_failed"] += count
        self._lost[f"write failed: {reason}"] += count
        if self._file is not None and self._file.is_torn:
            self._complete()  # readers stop at a torn end, so nothing may follow it

    def _open_file(self, first_t_us: int) -> "_Growing":
        file = _Growing(
            self.directory / partition_of(first_t_us) / FileName(self._node, self._start_ns, self._number).on_disk,
            self._clock(),
        )
        self._number += 1
        self._hour_end_us = _hour_end(first_t_us)
        return file

    def _complete(self) -> None:
        file, self._file = self._file, None
        if file is None:
            return
        try:
            if file.finish():
                self.counters["files"] += 1
        except OSError as error:
            self.counters["write_errors"] += 1
            logger.warning("cannot complete the trace file %s: %s", file.path, error.strerror or error)
        self._remove_old()

    def _remove_old(self) -> None:
        """Remove old files for the size and the age. The next growing file has its room, too."""
        settings = self._settings
        try:
            found = self._complete_files()
        except OSError as error:
            self.counters["write_errors"] += 1
            logger.warning("cannot list the trace files in %s: %s", self.directory, error.strerror or error)
            return
        total = sum(size for _, _, size, _ in found)
        oldest_s = time.time() - settings.age_max_s if settings.age_max_s else float("-inf")
        for _, path, size, modified_s in found:
            if total <= settings.disk_bytes_max - settings.roll_bytes and modified_s >= oldest_s:
                continue
            try:
                path.unlink(missing_ok=True)
            except OSError as error:
                logger.warning("cannot remove the old trace file %s: %s", path, error.strerror or error)
                continue
            total -= size
            self.counters["files_removed"] += 1
            self.counters["bytes_removed"] += size
            for empty in (path.parent, path.parent.parent):
                try:
                    empty.rmdir()
                except OSError:
                    break

    def _complete_files(self) -> list[tuple[tuple[int, int], Path, int, float]]:
        """List the node's files, of all its runs, oldest first, with size and time."""
        found: list[tuple[tuple[int, int], Path, int, float]] = []
        for path in self.directory.glob(f"date=*/hour=*/*{SUFFIX}"):
            name = parse_file_name(path.name)
            if name is not None and name.node == self._node and name.offset is None:
                try:
                    state = path.stat()
                except FileNotFoundError:
                    continue
                found.append(((name.start_ns, name.number), path, state.st_size, state.st_mtime))
        return sorted(found)


def _hour_end(t_us: int) -> int:
    return t_us - t_us % _HOUR_US + _HOUR_US


def _within_hour(events: Sequence[TraceEvent]) -> Sequence[TraceEvent]:
    """Return the events before the first one of a later hour."""
    end_us = _hour_end(events[0].t)
    if events[-1].t < end_us:
        return events
    return events[: next(at for at, event in enumerate(events) if event.t >= end_us)]


class _Growing:
    """A file being written. It has a hidden name, and is locked so that `salvage` knows that its writer is alive."""

    def __init__(self, path: Path, opened_s: float) -> None:
        """Raises ``OSError``."""
        self.path = path
        self.opened_s = opened_s
        self.size_bytes = 0
        self.is_torn = False
        self._hidden = path.with_name("." + path.name)
        self._descriptor = -1
        while True:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
                self._descriptor = open_descriptor(self._hidden, flags, 0o644)
            except FileNotFoundError:
                continue  # another node has removed the empty directory at this moment
            lock_file(self._descriptor, wait=True)
            if self._is_there():
                return
            os.close(self._descriptor)  # another process took the file for an abandoned one, and removed it

    def _is_there(self) -> bool:
        try:
            return os.stat(self._hidden).st_ino == os.fstat(self._descriptor).st_ino
        except FileNotFoundError:
            return False

    def append(self, frame: bytes) -> None:
        """Add a whole frame, or nothing. Raises ``OSError``."""
        view = memoryview(frame)
        try:
            while view:
                view = view[os.write(self._descriptor, view) :]
        except OSError:
            try:
                os.ftruncate(self._descriptor, self.size_bytes)
            except OSError:
                self.is_torn = True
            raise
        self.size_bytes += len(frame)

    def finish(self) -> bool:
        """Give the file its name, once its bytes are on the disk. An empty one is removed; that returns False. Raises
        ``OSError``."""
        try:
            if not self.size_bytes:
                self._hidden.unlink(missing_ok=True)
                return False
            os.fsync(self._descriptor)
            replace_file(self._hidden, self.path)
            return True
        finally:
            os.close(self._descriptor)
