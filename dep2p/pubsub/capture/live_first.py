"""Keeps the long jobs on a history, such as copying, replaying and indexing it, from delaying receipts.

A receipt takes many turns of the event loop and of the store, and would wait for a step of such a job in each. Shorter
steps would only cost more. So while authors bring messages, the jobs rest for most of the time. But each job
stays faster than the authors, or a reader that has fallen behind would never catch up.
"""

import math
from typing import Final

import trio

LONG_JOB_ITEMS: Final = 4_096
"""A job with fewer messages left counts as live traffic itself."""
_LIVE_S: Final = 5.0
"""For so long after a message, more are expected."""
_REST_FACTOR: Final = 4.0
_REST_MAX_S: Final = 1.0
_LEAD_FACTOR: Final = 4.0
"""Rests keep a step so many times as fast as live traffic. A message passes up to three kinds of step."""


class LiveFirst:
    """The pace that all long jobs of one realm share."""

    def __init__(self) -> None:
        self._live_at_s = -math.inf
        self._live_per_s = 0.0
        """The moving average of the live messages, as of the last one."""
        self._rest_until_s = -math.inf

    def note_live(self, items: int) -> None:
        """Note that an author waits for the receipts of so many messages."""
        now_s = trio.current_time()
        self._live_per_s = self._live_per_s * math.exp((self._live_at_s - now_s) / _LIVE_S) + items / _LIVE_S
        self._live_at_s = now_s

    async def rest(self, began_s: float, items: int) -> None:
        """End a step over so many messages, which began at a time of trio's clock."""
        now_s = trio.current_time()
        if self._live_per_s and now_s < self._live_at_s + _LIVE_S:
            until_s = max(now_s, self._rest_until_s) + (now_s - began_s) * _REST_FACTOR
            self._rest_until_s = min(until_s, now_s + _REST_MAX_S)
            due_s = began_s + items / (_LEAD_FACTOR * self._live_per_s)
            await trio.sleep_until(min(self._rest_until_s, due_s))
