"""Divides the events of a table into periods, and says on what the results of each depend."""

import hashlib
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.dates import DAY_US, HOUR_US
from dep2p.spark_analytics.kernels.partials import mixed
from dep2p.spark_analytics.kernels.scope import SPREAD_US_MAX, ClockPiece, Clocks, PassPeriod, PassScope, whole_minutes
from dep2p.spark_analytics.kernels.skew import OPEN_END
from dep2p.spark_analytics.rollup.store import StoredPeriod

LATE_US: Final = 900_000_000
"""An hour is stored when the newest event is this far beyond its end. Events that come later make it stale."""


class PeriodInput(NamedTuple):
    """``scope``: of the period's pass. ``hours``: in which its events lie, by their nodes' clocks. ``key``: changes
    with all that its results depend on, except for the mean correction of each clock, which is ``ahead_us``.
    """

    scope: PassScope
    hours: set[int]
    key: str
    ahead_us: dict[int, int]


class PeriodPlan:
    """The periods of a table. ``hours``: the sorted rows of `hours_of`. ``stretches``: those of the survey."""

    def __init__(self, hours: pd.DataFrame, stretches: pd.DataFrame, scope: PassScope) -> None:
        self._scope = scope
        excluded = stretches[stretches["source_id"].isin(scope.excluded_sources)]
        self._excluded = excluded[["source_id", "first_t", "last_t"]].to_numpy(dtype=np.int64).T
        columns = {name: values.to_numpy() for name, values in hours.items()}
        row, self._events, *aheads = _by_clock_piece(columns, scope.clocks)
        self._digest = mixed(*columns.values())[row]
        self._nodes, self._node = np.unique(columns["node_id"][row], return_inverse=True)
        self._raw = np.stack([columns["first_t"][row], columns["last_t"][row]])
        self._ahead = np.mean(aheads, axis=0)
        self._shift = whole_minutes(np.stack(aheads))
        self._first, self._last = self._raw[0] - self._shift.max(axis=0), self._raw[1] - self._shift.min(axis=0)

    def ends(self, newest_us: int, stored: Iterable[int]) -> list[int]:
        """Return the ends of the finished periods: whole days, and then the hours of the last day.

        Hours that finish together form one period, so catching up takes one pass for each day.
        """
        # An hour of a wrong clock reaches into two periods, and must be over before the first is stored.
        late_us = LATE_US + HOUR_US * bool(self._shift.any())
        last = (min(newest_us, time.time_ns() // 1000) - late_us) // HOUR_US * HOUR_US
        days = (np.unique(np.append(self._first, self._last) // DAY_US) + 1) * DAY_US
        ends = {*days.tolist(), *(end for end in stored if end > last // DAY_US * DAY_US), last}
        first = int(self._first.min())
        return sorted(end for end in ends if first < end <= last)

    def input(self, begin: int, end: int, before: StoredPeriod | None) -> PeriodInput:
        """Describe a period. It also depends on the readers and outages at the time of what ``before`` hands to it."""
        carried, oldest_t = (before.carried, before.carried_t // HOUR_US * HOUR_US) if before else ([], begin)
        scope, mine = self._scope, np.flatnonzero((self._first < end) & (self._last >= begin))
        raw, events, node = self._raw[:, mine], self._events[mine], self._node[mine]
        low, high = (int(raw.min()), int(raw.max())) if len(mine) else (0, -1)
        near = (min(begin - SPREAD_US_MAX, oldest_t), end + SPREAD_US_MAX + scope.settle_us)
        route, subscriber, group, *times = scope.subscribed
        due = np.flatnonzero((times[0] < near[1]) & (times[-1] >= near[0]))
        away, cause, *spans = scope.outages
        hit = np.flatnonzero((spans[0] < end) & (spans[1] >= near[0]))
        readers = route[due], subscriber[due], group[due]
        untraced, *edges = scope.holes
        holes = np.flatnonzero((scope.holes.begin < near[1]) & (scope.holes.end >= near[0]))
        ran_untraced = (scope.holes.running_t < scope.holes.end)[holes]
        source, first_t, last_t = self._excluded
        facts = (
            *(begin, carried, int(np.unique(self._digest[mine]).sum()), int((self._shift[:, mine] * events).sum())),
            # In seconds, because each new fit of the clocks moves these times a little.
            int(mixed(*readers, *(t[due].clip(*near) // 1_000_000 for t in times)).sum()),
            int(mixed(away[hit], cause[hit], *(t[hit].clip(*near) // 1_000_000 for t in spans)).sum()),
            int(mixed(untraced[holes], ran_untraced, *(t[holes].clip(*near) // 1_000_000 for t in edges)).sum()),
            np.unique(source[(first_t <= high) & (last_t >= low)]).tolist(),
            scope.window and np.clip(scope.window, *near).tolist(),
            (scope.settle_us, scope.message, scope.topics, scope.nodes, scope.peers, scope.shared_topics),
            (list(scope.groups), np.intersect1d(self._nodes[node], np.array(scope.recording, np.int64)).tolist()),
        )
        ahead = np.bincount(node, self._ahead[mine] * events) / np.maximum(1, np.bincount(node, events))
        return PeriodInput(
            replace(scope, period=PassPeriod(begin, end, (low, high))),
            set((raw[0] // HOUR_US).tolist()),
            hashlib.sha256(repr(facts).encode()).hexdigest()[:32],
            {int(self._nodes[at]): int(ahead[at]) for at in np.flatnonzero(ahead)},
        )


def _by_clock_piece(hours: dict[str, np.ndarray], clocks: Clocks) -> np.ndarray:
    """Cut hours where a piece of their clock begins: (row, events, µs ahead at the first and at the last time)."""
    node, found = hours["node_id"], []
    right = np.flatnonzero(~np.isin(node, np.array(list(clocks), dtype=np.int64)))
    off = [(np.arange(*np.searchsorted(node, [key, key + 1])), pieces) for key, pieces in clocks.items()]
    for rows, pieces in [(right, [ClockPiece(0, 0, 0, 0)]), *off]:
        run, first, last = (hours[name][rows] for name in ("run", "first_seq", "last_seq"))
        begins = [np.select([run > one.run, run == one.run], [0, one.seq], OPEN_END) for one in pieces[1:]]
        edges = np.minimum(np.maximum.accumulate([first, *begins, last + 1]), last + 1)
        for piece, events in zip(pieces, np.diff(edges, axis=0), strict=True):
            aheads = (piece.ahead(hours[name][rows]) for name in ("first_t", "last_t"))
            found.append(np.stack([rows, events, *aheads])[:, events > 0])
    return np.concatenate(found, axis=1)
