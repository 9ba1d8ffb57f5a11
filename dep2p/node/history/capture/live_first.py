"""Throttles bulk work on a history, such as copying, replaying and indexing it, so that it does not delay receipts.

A receipt takes many turns of the event loop and of the store, and would wait for a batch of bulk work in each. Smaller
batches would only cost more. So while authors send messages, bulk work pauses for most of the time. But it stays faster
than the authors, or a reader that has fallen behind would never catch up.
"""

import math
from typing import Final

import trio

LONG_JOB_ITEMS: Final = 4_096
"""Work with fewer messages left than this counts as live traffic, and is not throttled."""
_LIVE_S: Final = 5.0
"""Throttling lasts this long after the last live message."""
_REST_FACTOR: Final = 4.0
_REST_MAX_S: Final = 1.0
_LEAD_FACTOR: Final = 4.0
"""Throttled work stays this many times as fast as live traffic, since a message passes up to three throttled stages."""


class LiveFirst:
    """The throttle that all bulk work on the captures of one realm shares."""

    def __init__(self) -> None:
        self._live_at_s = -math.inf
        self._live_per_s = 0.0
        """The moving average of live messages per second, as of the last one."""
        self._rest_until_s = -math.inf

    def note_live(self, items: int) -> None:
        """Count ``items`` live messages, whose author waits for their receipts."""
        now_s = trio.current_time()
        self._live_per_s = self._live_per_s * math.exp((self._live_at_s - now_s) / _LIVE_S) + items / _LIVE_S
        self._live_at_s = now_s

    async def rest(self, began_s: float, items: int) -> None:
        """Pause after a batch of ``items`` messages if there is live traffic. ``began_s`` is the batch's start on
        trio's clock."""
        now_s = trio.current_time()
        if self._live_per_s and now_s < self._live_at_s + _LIVE_S:
            until_s = max(now_s, self._rest_until_s) + (now_s - began_s) * _REST_FACTOR
            self._rest_until_s = min(until_s, now_s + _REST_MAX_S)
            due_s = began_s + items / (_LEAD_FACTOR * self._live_per_s)
            await trio.sleep_until(min(self._rest_until_s, due_s))
