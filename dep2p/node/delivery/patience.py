"""Ends the waits for receipts that have lasted too long, with one timer for all of them.

A cancel scope for each wait would add a tenth to the cost of a message.
"""

import math
from collections.abc import Callable
from typing import Final

import trio


class Alarm:
    """Calls each of `waits` at its deadline, provided that `covers` has accepted that."""

    def __init__(self) -> None:
        self.waits: dict[Callable[[], object], float] = {}
        self._rings_s = math.inf

    def covers(self, deadline_s: float) -> bool:
        """Start the timer if it is idle, and return whether it rings in time for this deadline."""
        if self._rings_s == math.inf:
            self._rings_s = deadline_s
            trio.lowlevel.spawn_system_task(self._ring)
        return self._rings_s <= deadline_s

    async def _ring(self) -> None:
        while self._rings_s < math.inf:
            await trio.sleep_until(self._rings_s)
            now = trio.current_time()
            for wake in [wake for wake, deadline_s in self.waits.items() if deadline_s <= now]:
                del self.waits[wake]
                wake()
            # Waits that end within a second share a round, or a long backlog would be searched for each of them.
            self._rings_s = max(now + 1, min(self.waits.values(), default=math.inf))


_ALARM: Final = trio.lowlevel.RunVar[Alarm]("patience")


def alarm() -> Alarm:
    """Return the alarm of this event loop."""
    try:
        return _ALARM.get()
    except LookupError:
        _ALARM.set(made := Alarm())
        return made
