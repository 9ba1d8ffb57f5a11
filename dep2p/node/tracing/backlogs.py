"""Writes what waits at a node: the backlog for each member, and the readers that do not get past a message.

The events of a message tell only what has happened to it since the trace began, and only if it is sampled. A list of
backlogs is the node's own count, so it is whole, and its size does not depend on how long anything has waited.
"""

from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

import trio

from dep2p.node.tracing.event_log import TraceLog
from dep2p.traces import schema
from dep2p.traces.schema import BACKLOGS, BACKLOGS_MAX, BacklogState
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.types import PeerId

LOOK_S: Final = 5.0
"""How often a node looks at its backlogs."""
_AGE_MIN_S: Final = 10.0
"""Younger messages are only on their way."""
_RECOUNT_S: Final = 60.0
_REFRESH_S: Final = 900.0
"""An unchanged list is written this often, so that every hour has one, and old hours can expire."""
_RISES: Final = 3
"""A reader falls behind if its backlog has grown in so many minutes in a row, and by `_GROWTH_MIN` in all."""
_GROWTH_MIN: Final = 10


class Backlog(NamedTuple):
    """Messages that wait for the member ``peer``, or without one for a reader of this node.

    With both a ``topic`` and a ``name``, they wait in a capture.
    """

    state: BacklogState
    realm: str
    count: int  # type: ignore[assignment]  # pyright: ignore[reportIncompatibleMethodOverride]
    """The messages; of a ``dying`` reader, its deaths."""
    age_s: float
    """The age of the oldest message, or how long the reader has been in this state."""
    peer: PeerId | None = None
    topic: str = ""
    name: str = ""
    """The handler of a send, or a durable name."""

    @property
    def subject(self) -> tuple[object, ...]:
        """What stays the same while the backlog lasts. The topic of an outbox's oldest message does not."""
        is_of_reader = self.peer is None or (self.topic and self.name)
        return self.state, self.realm, self.peer, (self.topic, self.name) if is_of_reader else bool(self.topic)


def _joined(backlogs: Iterable[Backlog]) -> Iterable[Backlog]:
    """Add up the entries of each subject, such as the lanes of a member."""
    found: dict[tuple[object, ...], Backlog] = {}
    for each in backlogs:
        other = found.setdefault(each.subject, each)
        if other is not each:
            older = max(each, other, key=lambda one: one.age_s)
            found[each.subject] = older._replace(count=each.count + other.count)
    return found.values()


class _Trend:
    """Tells a reader that falls behind from one that works through a burst, or through what came in its absence."""

    def __init__(self, count: int) -> None:
        self._counts: deque[tuple[float, int]] = deque([(trio.current_time(), count)], maxlen=_RISES + 1)
        self._start: tuple[float, int] | None = None
        """The time and the count at which the growth began."""

    def behind_s(self, count: int) -> float | None:
        """Take the present count, and return for how long the reader has been falling behind, if it is."""
        now_s, counts = trio.current_time(), self._counts
        if self._start is not None and count <= self._start[1]:
            self._start = None
        if now_s >= counts[-1][0] + _RECOUNT_S:
            counts.append((now_s, count))
            has_risen = len(counts) > _RISES and all(one[1] < other[1] for one, other in pairwise(counts))
            if has_risen and count >= counts[0][1] + _GROWTH_MIN:
                self._start = self._start or counts[0]
        return None if self._start is None else now_s - self._start[0]


class BacklogLists:
    """Decides when one run writes its list of backlogs. Each list replaces the one before."""

    def __init__(self, log: TraceLog) -> None:
        self._log = log
        self._written: dict[tuple[object, ...], int] = {}
        self._written_s = trio.current_time()
        self._trends: dict[tuple[object, ...], _Trend] = {}

    def look(self, backlogs: Iterable[Backlog], *, is_last: bool = False) -> None:
        """Write the list if it has other entries than the last one, or if new counts are due.

        A ``behind`` entry only says that a reader has unhandled messages. It is listed once their number keeps growing.
        """
        listed = [each for each in self._judged(_joined(backlogs)) if each.age_s >= _AGE_MIN_S]
        listed = sorted(listed, key=lambda each: (each.peer is not None, -each.count))[:BACKLOGS_MAX]
        counts, since_s = {each.subject: each.count for each in listed}, trio.current_time() - self._written_s
        is_recount = counts != self._written and (is_last or since_s >= _RECOUNT_S)
        if counts.keys() != self._written.keys() or is_recount or (counts and since_s >= _REFRESH_S):
            self._written, self._written_s = counts, trio.current_time()
            self._write(listed)

    def _judged(self, backlogs: Iterable[Backlog]) -> Iterable[Backlog]:
        earlier, self._trends = self._trends, {}
        for each in backlogs:
            if each.state != "behind":
                yield each
                continue
            trend = self._trends[each.subject] = earlier.get(each.subject) or _Trend(each.count)
            if (behind_s := trend.behind_s(each.count)) is not None:
                yield each._replace(age_s=behind_s)

    def _write(self, listed: list[Backlog]) -> None:
        log, t = self._log, self._log.t_us()
        events = [schema.DepthsEvent(V, log.node, 0, t, [], reason=BACKLOGS, count=len(listed))]
        for each in listed:
            event = schema.DepthsEvent(V, log.node, 0, t, [], reason=each.state, duration_us=round(each.age_s * 1e6))
            event.realm, event.peer, event.count = each.realm, each.peer, each.count
            event.topic, event.name = each.topic or None, each.name or None
            events.append(event)
        for event in events:
            log.routine += 1
            log.put_last(event)  # a list that a full buffer had dropped would leave the one before in force
