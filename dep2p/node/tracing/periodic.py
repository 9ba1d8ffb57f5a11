"""Decides which snapshots, clock readings and heartbeats are written, so that an idle node writes almost nothing.

A node is idle while it records no other events than these, and dep2p's own polls.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import trio

from dep2p.base.system.clocks import asleep_s
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.timing.clock_sync import ClockExchange
from dep2p.traces import schema
from dep2p.traces.schema import HEARTBEAT_S, IDLE, STALLED, TraceEvent
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.types import PeerId

_TICK_S: Final = 1.0
_STALL_US: Final = 3_000_000
_IDLE_AFTER_US: Final = 6_000_000
"""Longer than the default time between snapshots, so a node that writes them needs no heartbeat."""
_REFRESH_US: Final = 900_000_000
"""Unchanged snapshots and readings are written in each such period, so that every hour has some."""
_SNAPSHOTS: Final = 2
"""Snapshots after a change: the analysis ends a mesh link only if two lack it."""
_CLOCK_CHANGE_US: Final = 2_000
_CLOCK_REPEATS: Final = 3
"""Readings that follow a new offset: the analysis takes a single one for an outlier."""


class _Written(NamedTuple):
    """The last written reading of a peer's clock, and how many more will be written in any case."""

    reading: ClockExchange
    repeats: int


class PeriodicEvents:
    """The periodic events of one run."""

    def __init__(self, log: TraceLog) -> None:
        self._log = log
        self._tick_us = log.t_us()
        self._asleep_s = asleep_s()
        self._depths: list[schema.Depth] = []
        self._last_snapshot: object = None
        self._snapshots_due = 0
        self._last_round: object = None
        self._is_round_due = True
        self._clocks: dict[PeerId, _Written] = {}

    async def beat(self) -> None:
        """Write heartbeats until cancelled: one soon after the last other event, and then one a minute."""
        log = self._log
        events, written_us, is_idle = log.count(), log.t_us(), False
        activity = self._activity()
        while True:
            await trio.sleep(_TICK_S)
            self.check_for_stall()
            before, activity = activity, self._activity()
            log.idle_polls = (log.idle_polls or set()) if activity == before else None
            t = log.t_us()
            is_due = _minute(t) != _minute(written_us) if is_idle else abs(t - written_us) >= _IDLE_AFTER_US
            if log.count() != events:
                written_us, is_idle = t, False
            elif is_due:
                log.put_routine(schema.DepthsEvent(V, log.node, 0, t, self._depths, reason=IDLE))
                written_us, is_idle = t, True
            events = log.count()

    def follow_wall_clock(self, step_us: int) -> None:
        """Take a jump of the trace's time. It is a stall as far as the machine has slept; otherwise it was set."""
        before_s, self._asleep_s = self._asleep_s, asleep_s()
        self._tick_us += step_us - round((self._asleep_s - before_s) * 1e6)
        self.check_for_stall()

    def check_for_stall(self) -> None:
        """Report it if the node has not run for some seconds."""
        log, t = self._log, self._log.t_us()
        before, self._tick_us = self._tick_us, t
        if t - before >= _STALL_US and log.is_on:
            # The backlog of a stall may fill the buffer, and nothing else would show the stall.
            log.put_last(schema.DepthsEvent(V, log.node, 0, t, self._depths, reason=STALLED, duration_us=t - before))

    def snapshot(self, events: Sequence[TraceEvent]) -> None:
        """Write a snapshot, unless the node is idle and has the same backlogs, peers and peers with a bad score.

        Round trips and good scores change all the time, and a change of a mesh is an event of its own.
        """
        self._depths = [depth for event in events if isinstance(event, schema.DepthsEvent) for depth in event.depths]
        scores = (score for event in events if isinstance(event, schema.ScoresEvent) for score in event.scores)
        timed = {rtt.peer for event in events if isinstance(event, schema.RttsEvent) for rtt in event.rtts}
        gist = (self._activity(), self._depths, timed, {each.peer for each in scores if each.score < 0})
        if gist != self._last_snapshot:
            self._last_snapshot, self._snapshots_due = gist, _SNAPSHOTS
        if self._snapshots_due:
            self._snapshots_due -= 1
            for event in events:
                self._log.put_routine(event)

    def begin_readings(self, answered: Mapping[PeerId, object]) -> None:
        """Begin a round of clock readings. ``answered``: the peers of the round before."""
        activity = self._activity()
        self._is_round_due, self._last_round = activity != self._last_round, activity
        self._clocks = {peer: last for peer, last in self._clocks.items() if peer in answered}

    def reading(self, peer: PeerId, reading: ClockExchange, member: str, took_s: float) -> None:
        """Write a clock reading, unless the node is idle and the last ones agree with it."""
        log, last = self._log, self._clocks.get(peer)
        if last is None or _differ(last.reading, reading):
            self._clocks[peer] = _Written(reading, _CLOCK_REPEATS)
        elif last.repeats or self._is_round_due:
            self._clocks[peer] = _Written(reading, max(0, last.repeats - 1))
        else:
            return
        event = schema.ClockEvent(V, log.node, 0, log.t_us(), peer, reading.offset_us, reading.error_us)
        event.member, event.duration_us = member or None, round(took_s * 1e6)
        log.put_routine(event)

    def _activity(self) -> tuple[int, int]:
        """A value that stays the same while the node is idle and no refresh is due."""
        return self._log.count() - self._log.routine, self._log.t_us() // _REFRESH_US


def _minute(t_us: int) -> int:
    """These minutes end just before the full ones, so that the files of an hour reach to its end."""
    return (t_us + 2_000_000) // (HEARTBEAT_S * 1_000_000)


def _differ(one: ClockExchange, other: ClockExchange) -> bool:
    return abs(one.offset_us - other.offset_us) > one.error_us + other.error_us + _CLOCK_CHANGE_US
