"""A one-line progress display on a terminal; nothing at all anywhere else."""

import sys
import time
from collections import deque
from typing import Final

from dep2p.cli.framework.render import byte_count, duration

_REDRAW_S: Final = 0.2
_BAR_CELLS: Final = 24
_RATE_S: Final = 10.0
"""The rate is that of about this many recent seconds."""
_STEP_S: Final = 1.5
"""Counts come in steps, so a shorter pause since the last one does not lower the rate."""
_STALL_S: Final = 5.0
"""After this long without progress, the line shows the wait instead of a rate."""


class Progress:
    """Bytes done out of a total, or things named ``unit``. ``shown`` False makes every call do nothing."""

    def __init__(self, label: str, total: int, *, shown: bool = True, unit: str = "") -> None:
        self._unit = unit
        self._label = label if len(label) <= 30 else label[:29] + "…"
        self.total: int = total
        self._done = 0
        self.started_s: float = time.monotonic()
        self._marks: deque[tuple[float, int]] = deque([(self.started_s, 0)])
        """Recent times and counts, oldest first."""
        self._moved_s = self.started_s
        self.state: str = ""
        """Words that take the place of the rate and the time left."""
        self.remark: str = ""
        """Words that follow the count."""
        self._next_s = 0.0
        self._shown = shown and sys.stderr.isatty()
        self._drawn = False

    def add(self, count: int) -> None:
        """Count ``count`` more."""
        self._done += count
        now = time.monotonic()
        if count:
            if now - self._moved_s >= _STALL_S:  # the rate before a stall says nothing about the one after it
                self._marks = deque([(self._moved_s, self._done - count)])
            self._moved_s = now
            if now - self._marks[-1][0] >= _REDRAW_S:
                self._marks.append((now, self._done))
            while len(self._marks) > 2 and now - self._marks[1][0] >= _RATE_S:
                self._marks.popleft()
        if now >= self._next_s:
            self._next_s = now + _REDRAW_S
            self.redraw()

    def restart(self, done: int) -> None:
        """Count from ``done`` on: those were there before."""
        self._done = done
        self.started_s = self._moved_s = time.monotonic()
        self._marks = deque([(self.started_s, done)])

    def redraw(self) -> None:
        """Draw the line now, also if nothing has moved."""
        if self._shown:
            self._draw(time.monotonic())

    def line(self, now: float) -> str:
        """The line for the time ``now`` (monotonic seconds)."""
        share = 1.0 if not self.total else self._done / self.total
        bar = "#" * int(share * _BAR_CELLS)
        return (
            f"{self._label}  [{bar:<{_BAR_CELLS}}] {share:4.0%}  {self._text(self._done)} of {self._text(self.total)}"
            f"{' ' + self._unit if self._unit else ''}{', ' + self.remark if self.remark else ''}"
            f"  {self.state or self._pace(now)}"
        )

    def _pace(self, now: float) -> str:
        if now - self._moved_s >= _STALL_S:
            return f"waiting for {duration(int(now - self._moved_s))}"
        until_s = self._moved_s if now - self._moved_s < _STEP_S else now
        since_s, before = self._marks[0]
        rate = (self._done - before) / max(until_s - since_s, 1e-6)
        left = duration((self.total - self._done) / rate) if rate > 0 else "?"
        return f"{self._text(rate)}/s  {left} left"

    def _text(self, count: float) -> str:
        return f"{count:,.0f}" if self._unit else byte_count(count)

    def _draw(self, now: float) -> None:
        self._drawn = True
        sys.stderr.write("\r\x1b[K" + self.line(now))
        sys.stderr.flush()

    def clear(self) -> None:
        """Wipe the line, so that other text can follow."""
        if self._drawn:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
            self._drawn = False
