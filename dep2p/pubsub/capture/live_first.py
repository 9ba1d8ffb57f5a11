"""Keeps the long jobs on a history, such as copying, replaying and indexing it, from delaying receipts.

A receipt takes many turns of the event loop and of the store, and would wait for a step of such a job in each. Shorter
steps would only cost more. So while authors bring messages, the jobs rest for most of the time.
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


class LiveFirst:
    """The pace that all long jobs of one realm share."""

    def __init__(self) -> None:
        self._live_until_s = -math.inf
        self._rest_until_s = -math.inf

    def note_live(self) -> None:
        """Note that an author waits for a receipt."""
        self._live_until_s = trio.current_time() + _LIVE_S

    async def rest(self, began_s: float) -> None:
        """End a step that began at a time of trio's clock."""
        now_s = trio.current_time()
        if now_s < self._live_until_s:
            until_s = max(now_s, self._rest_until_s) + (now_s - began_s) * _REST_FACTOR
            self._rest_until_s = min(until_s, now_s + _REST_MAX_S)
            await trio.sleep_until(self._rest_until_s)
