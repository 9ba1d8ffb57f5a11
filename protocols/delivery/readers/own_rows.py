"""When the rows of this node's own table begin and end. Pure.

Invariant: a reader that ends with its node, and comes back with it, has a row all the time in between. A program exits
a moment before its daemon and starts a moment after it, so a row outlasts its reader by ``shutdown_s``, and the rows of
the last run last for ``return_s``. Only the owner applies these times. The other members store what it says.
"""

import math
from collections.abc import Container, Iterable
from itertools import islice
from typing import Final

from dep2p.protocols.delivery.readers.rows import ROWS_MAX, WORKER_KINDS, ReaderKind, ReaderRow, RowState

_STARTED_SEPARATELY: Final = (ReaderKind.PROGRAM, ReaderKind.SESSIONS, *WORKER_KINDS)
"""The other kinds are known as soon as the node runs."""


class OwnRows:
    """The keys of its dictionaries are rows in the state ``OPEN``."""

    def __init__(self, stored: Iterable[ReaderRow], now: float, *, shutdown_s: float, return_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._open: dict[ReaderRow, ReaderRow] = {}
        self._returning = {each.in_state(RowState.OPEN): None for each in stored if each.kind in _STARTED_SEPARATELY}
        self._returning_until_s = now + return_s
        self._closed_until_s: dict[ReaderRow, float] = {}

    def update(
        self, running: Iterable[ReaderRow], now: float, awaited: Container[ReaderRow] = ()
    ) -> tuple[ReaderRow, ...]:
        """Take the readers that run now, and return the rows to declare.

        ``awaited``: rows of the last run of whose several programs some are not back yet.
        """
        before, self._open = self._open, {each.in_state(RowState.OPEN): each for each in running}
        for row in before:
            if row not in self._open and row.kind in _STARTED_SEPARATELY:
                self._closed_until_s[row] = now + self._shutdown_s
        for row in self._open:
            if row not in awaited:
                self._returning.pop(row, None)
            self._closed_until_s.pop(row, None)
        self._closed_until_s = {row: until_s for row, until_s in self._closed_until_s.items() if now < until_s}
        if now >= self._returning_until_s:
            self._returning = {}
        rows = [*self._open.values(), *(_as_returning(each) for each in self._returning if each not in self._open)]
        rows += [
            each.in_state(RowState.CLOSED) for each in reversed(self._closed_until_s) if each not in self._returning
        ]
        return tuple(sorted(islice(rows, ROWS_MAX)))

    def keep_closed(self, row: ReaderRow, until_s: float) -> None:
        """Let a closed row last as long as its seat: a machine's programs may drain for long before its node stops."""
        if row in self._closed_until_s:
            self._closed_until_s[row] = max(self._closed_until_s[row], until_s)

    def next_change_s(self) -> float:
        """Return when a row ends by itself."""
        returning_s = self._returning_until_s if self._returning else math.inf
        return min([returning_s, *self._closed_until_s.values()])


def _as_returning(row: ReaderRow) -> ReaderRow:
    """Authors treat all but workers as open, so a restart leaves most tables unchanged."""
    return row.in_state(RowState.RETURNING) if row.is_worker else row
