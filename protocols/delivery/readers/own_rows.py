"""Decides which readers this node declares, so that publishers keep their messages through a reboot. Pure.

Invariant: a reader that stops with its node, and comes back with it, stays declared in between. A program exits a
moment before its daemon and starts a moment after it. So a reader stays declared for ``shutdown_s`` after it ends, and
those of the previous run for ``return_s`` after the start. Only this node applies these timeouts; the other members
store what it declares.
"""

import math
from collections.abc import Container, Iterable
from itertools import islice
from typing import Final

from dep2p.protocols.delivery.readers.rows import ROWS_MAX, WORKER_KINDS, ReaderKind, ReaderRow, RowState

_STARTED_SEPARATELY: Final = (ReaderKind.PROGRAM, ReaderKind.SESSIONS, *WORKER_KINDS)
"""The kinds of reader that start and stop apart from their node. The others are known as soon as the node runs."""


class OwnRows:
    """Tracks this node's running, recently closed and expected readers. Each is keyed by its row in the state
    ``OPEN``."""

    def __init__(self, stored: Iterable[ReaderRow], now: float, *, shutdown_s: float, return_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._open: dict[ReaderRow, ReaderRow] = {}
        self._returning = {each.in_state(RowState.OPEN): None for each in stored if each.kind in _STARTED_SEPARATELY}
        self._returning_until_s = now + return_s
        self._closed_until_s: dict[ReaderRow, float] = {}

    def update(
        self, running: Iterable[ReaderRow], now: float, awaited: Container[ReaderRow] = ()
    ) -> tuple[ReaderRow, ...]:
        """Return the rows to declare, given the readers that are ``running`` now.

        ``awaited``: the rows that several programs shared before the restart, if some of those programs are not back
        yet.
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
        """Keep declaring a closed subscription until ``until_s``, the time at which its seat expires.

        When a machine shuts down, its programs may stop long before its node does.
        """
        if row in self._closed_until_s:
            self._closed_until_s[row] = max(self._closed_until_s[row], until_s)

    def next_change_s(self) -> float:
        """Return when `update` must next be called to drop a closed or expected reader; infinity if there is none."""
        returning_s = self._returning_until_s if self._returning else math.inf
        return min([returning_s, *self._closed_until_s.values()])


def _as_returning(row: ReaderRow) -> ReaderRow:
    """Return the row to declare for a reader that is expected back after a restart. Only a worker's state matters to
    authors, so the others stay open, and most tables do not change."""
    return row.in_state(RowState.RETURNING) if row.is_worker else row
