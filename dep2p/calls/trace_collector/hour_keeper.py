"""The collector's side of `dep2p.traces.hours`: it opens, seals, closes and expires the hours of its folder.

All methods block, and raise ``OSError``. Many threads may store pieces while one tidies up.
"""

import contextlib
import threading
from collections import Counter
from collections.abc import Generator, Mapping
from typing import Final

from msgspec.structs import replace

from dep2p.base.seams import time
from dep2p.traces.files import partition_end_s, partition_of
from dep2p.traces.hours import HourLog, OpenHour, TraceReader, read_hours, write_hours
from dep2p.traces.merged import is_piece
from dep2p.traces.places import Place

_HOUR_S: Final = 3_600
_SETTLE_S: Final = 300
"""A piece that arrives this close to an hour counts as one of that hour."""
_STOPPED_S: Final = 2 * 86_400
"""A pipeline that is this far behind counts as stopped, however long the retention is."""


class HourKeeper:
    """The log of a folder's hours. Its marks are times in ms, raised where the clock has gone back."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._lock = threading.Lock()
        self._storing: Counter[str] = Counter()
        self._log = HourLog(mark=0, open={})

    def load(self) -> None:
        """Read the log. In a folder without one, such as that of release 0.3.0, every hour starts as open."""
        if (log := read_hours(self._place)) is not None:
            self._log = log
            return
        found = {hour: OpenHour(min(end_s, _arrival_s(hour))) for hour, end_s in self._listed().items()}
        self._write(HourLog(mark=self._next_mark(), open=found))

    def _listed(self, before: str | None = None) -> dict[str, int]:
        """Return the end of each hour that has a folder, of the dates that sort before a name."""
        days = [day for day in self._place.folders() if day.startswith("date=") and (before is None or day < before)]
        ends = {hour: partition_end_s(hour) for day in days for hour in self._place.folders(day)}
        return {hour: end_s for hour, end_s in ends.items() if end_s is not None}

    def _next_mark(self) -> int:
        return max(self._log.mark + 1, int(time.time() * 1_000))

    def _write(self, log: HourLog) -> None:
        if log != self._log:
            self._log = replace(self._log, mark=log.mark)  # a write that fails may still have reached a pipeline
            write_hours(self._place, log)
            self._log = log

    @contextlib.contextmanager
    def storing(self, hour: str) -> Generator[None]:
        """Keep an hour open while a piece is written to it."""
        with self._lock:
            state = self._log.open.get(hour)
            if state is None or state.sealed or _is_over(state):
                self._write(replace(self._log, open={**self._log.open, hour: OpenHour(_arrival_s(hour))}))
            self._storing[hour] += 1
        try:
            yield
        finally:
            with self._lock:
                self._storing -= Counter([hour])

    def may_be_merged(self, hour: str) -> bool:
        """Whether a piece of this hour may have become part of another one."""
        return hour in self._log.untimely or hour not in self._log.open or _arrival_s(hour) != partition_end_s(hour)

    def seal(self) -> None:
        """Seal the hours in which pieces have stopped arriving."""
        with self._lock:
            log, mark = self._log, self._next_mark()
            over = {
                hour: OpenHour(min(state.arrived_s, _arrival_s(hour)), mark)
                for hour, state in log.open.items()
                if not state.sealed and _is_over(state) and not self._storing[hour]
            }
            if over:
                arrived = log.untimely | {hour: state.arrived_s for hour, state in over.items()}
                untimely = {hour: at_s for hour, at_s in arrived.items() if at_s != partition_end_s(hour)}
                self._write(replace(log, mark=mark, open=log.open | over, untimely=untimely))

    def read_by(self, readers: Mapping[str, TraceReader]) -> dict[str, OpenHour]:
        """Return the sealed hours that all these pipelines have read."""
        mark = min(map(self._mark_of, readers.values()), default=self._log.mark)
        return {hour: state for hour, state in self._log.open.items() if 0 < state.sealed <= mark}

    def _mark_of(self, reader: TraceReader) -> int:
        return reader.mark if reader.mark <= self._log.mark else 0  # a higher one is of a log that was lost

    def stopped(self, readers: Mapping[str, TraceReader], keep_s: float | None) -> list[str]:
        """Return the readers that have left an hour unread for longer than the retention."""
        before = (time.time() - max(_HOUR_S, min(keep_s or _STOPPED_S, _STOPPED_S))) * 1_000
        overdue = max((state.sealed for state in self._log.open.values() if state.sealed <= before), default=0)
        return [name for name, reader in readers.items() if self._mark_of(reader) < overdue]

    def files_of(self, hour: str, state: OpenHour | None) -> dict[str, int] | None:
        """List an hour that is in this state, or closed. Returns None if a late piece has opened it again."""
        sizes = self._place.sizes(hour)
        return sizes if self._log.open.get(hour) == state else None

    def close(self, hour: str, state: OpenHour) -> None:
        """Take a sealed hour out of the log, unless a late piece has opened it again."""
        with self._lock:
            if self._log.open.get(hour) == state:
                self._write(replace(self._log, open={key: kept for key, kept in self._log.open.items() if key != hour}))

    def expired(self, readers: Mapping[str, TraceReader], keep_s: float) -> list[str]:
        """Return the closed hours whose last piece arrived more than ``keep_s`` ago."""
        if not all(map(self._mark_of, readers.values())):  # a new pipeline reads the closed hours too
            return []
        arrived = self._listed(partition_of(int(max(0.0, time.time() - keep_s) * 1e6))) | self._log.untimely
        return [hour for hour, at_s in arrived.items() if has_expired(at_s, keep_s) and hour not in self._log.open]

    def remove(self, hour: str) -> None:
        """Remove a closed hour's pieces, those that a killed collector left unfinished, and its folder if empty."""
        if (sizes := self.files_of(hour, None)) is None:
            return
        self._place.remove(*(name for name in sizes if is_piece(name.removesuffix(".tmp"))))
        with self._lock:
            self._place.prune(hour)
            untimely = {key: at_s for key, at_s in self._log.untimely.items() if key != hour}
            self._write(replace(self._log, untimely=untimely))


def has_expired(arrived_s: int, keep_s: float | None) -> bool:
    """Whether every piece of an hour with this time of arrival has been kept for ``keep_s``."""
    return keep_s is not None and arrived_s + _SETTLE_S + keep_s <= time.time()


def _arrival_s(hour: str) -> int:
    """Return the time of arrival for a piece of this hour that arrives now."""
    now_s, end_s = time.time(), partition_end_s(hour) or 0
    return end_s if -_SETTLE_S <= end_s - now_s <= _HOUR_S + _SETTLE_S else (int(now_s) // _HOUR_S + 1) * _HOUR_S


def _is_over(state: OpenHour) -> bool:
    """Whether the hour of arrival has passed, or lies ahead because the clock was set back."""
    return not -_SETTLE_S <= state.arrived_s - time.time() <= _HOUR_S + _SETTLE_S
