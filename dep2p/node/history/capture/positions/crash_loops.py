"""Notices named readers that fail on the same message again and again, for `dep2p check`.

A program that crashes and restarts is never stuck for long, so the time that its subscription has waited shows nothing.
"""

from typing import Final, NamedTuple

import trio

from dep2p.node.tracing.backlogs import Backlog

RUNS_MIN: Final = 3
"""A durable name needs attention after so many subscriptions in a row have ended without finishing a message."""
DELIVERIES_MIN: Final = 10
"""A channel needs attention after this many deliveries of one message. By default, the message becomes a dead letter
sooner."""
_REMEMBERED_S: Final = 900.0
"""How long this node reports a failure. After that, the name may have been reset or moved to another member; its
capture keeps the lasting record."""
_NAMES_MAX: Final = 1_024

DurableKey = tuple[str, str, str]
"""The owning token, the name, and the topic or pattern."""


class CrashLoop(NamedTuple):
    """A durable name or channel that does not get past a message."""

    name: str
    attempts: int
    queue: str = ""
    """The queue of a channel; empty for a durable name."""
    topic: str = ""
    """The topic or pattern of a durable name."""


class CrashLoops:
    """The durable names whose programs keep failing on this node."""

    def __init__(self) -> None:
        self._failed: dict[DurableKey, tuple[int, float, float]] = {}
        """The fruitless runs of each name, and when the last and the first of them ended here."""
        self._left: dict[DurableKey, tuple[Backlog, float]] = {}
        """The names whose subscriptions have ended while they failed or hung, and when."""

    def note(self, key: DurableKey, fruitless_runs: int) -> None:
        """Record how many subscriptions of a name in a row have finished no message."""
        earlier = self._failed.pop(key, None)
        if fruitless_runs:
            now_s = trio.current_time()
            self._failed[key] = fruitless_runs, now_s, now_s if earlier is None else earlier[2]
            if len(self._failed) > _NAMES_MAX:
                del self._failed[next(iter(self._failed))]

    def note_left(self, key: DurableKey, backlog: Backlog | None) -> None:
        """Record what a subscription has left when it ended; None when the next one begins.

        Otherwise the trace of a node that was stopped because its reader is stuck would not show that.
        """
        self._left.pop(key, None)
        if backlog is not None and backlog.state != "behind":
            self._left[key] = backlog, trio.current_time()
            if len(self._left) > _NAMES_MAX:
                del self._left[next(iter(self._left))]

    def recent(self) -> list[CrashLoop]:
        """List the names that have lately had `RUNS_MIN` fruitless runs."""
        return [
            CrashLoop(each.name, each.count, topic=each.topic) for each in self.backlogs("") if each.state == "dying"
        ]

    def backlogs(self, realm: str) -> list[Backlog]:
        """List for a trace the same names, and those that were lately stuck when they ended."""
        now_s = trio.current_time()
        left = ((each, now_s - at_s) for each, at_s in self._left.values() if at_s > now_s - _REMEMBERED_S)
        return [each._replace(age_s=each.age_s + since_s) for each, since_s in left] + [
            Backlog("dying", realm, runs, now_s - first_s, topic=topic, name=name)
            for (_, name, topic), (runs, last_s, first_s) in self._failed.items()
            if runs >= RUNS_MIN and last_s > now_s - _REMEMBERED_S
        ]
