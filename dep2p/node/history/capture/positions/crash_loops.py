"""Notices named readers that fail on the same message again and again, for `dep2p check`.

A program that crashes and restarts is never stuck for long, so the time that its subscription has waited shows nothing.
"""

from typing import Final, NamedTuple

import trio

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


class CrashLoops:
    """The durable names whose programs keep failing on this node."""

    def __init__(self) -> None:
        self._failed: dict[DurableKey, tuple[int, float]] = {}

    def note(self, key: DurableKey, fruitless_runs: int) -> None:
        """Record how many subscriptions of a name in a row have finished no message. Fewer than `RUNS_MIN` clear its
        entry."""
        self._failed.pop(key, None)
        if fruitless_runs >= RUNS_MIN:
            self._failed[key] = fruitless_runs, trio.current_time()
            if len(self._failed) > _NAMES_MAX:
                del self._failed[next(iter(self._failed))]

    def recent(self) -> list[CrashLoop]:
        since_s = trio.current_time() - _REMEMBERED_S
        return [CrashLoop(name, runs) for (_, name, _), (runs, at_s) in self._failed.items() if at_s > since_s]
