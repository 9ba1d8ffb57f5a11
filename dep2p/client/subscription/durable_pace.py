"""Decides when a durable subscription confirms within a backlog, and when its handler ends as the client stops.

The daemon asks for a confirmation only after a page. A durable reader confirms sooner, so that a crash repeats little.
"""

import math
from typing import Final

from dep2p.base.seams import time

_INTERVAL_S: Final = 0.2
_EARLY_MESSAGES: Final = 256
_EARLY_GROWTH: Final = 1.25
"""Together, these cost about 20 more confirmations at the start of a durable subscription."""
_BACKLOG_DRAIN_S: Final = 1.0
"""How long a durable handler takes further messages once its client stops. The rest waits for its next run."""


class DurablePace:
    """The timers of one durable subscription."""

    def __init__(self) -> None:
        self._confirm_at_s = -math.inf
        self._confirm_at_count = 1
        self._direct_until_s = -math.inf
        """`_confirm_at_s` on the monotonic clock, for the blocking client, which reads without an event loop."""
        self._stop_at_s = math.inf

    def is_due(self, now_s: float, given: int) -> bool:
        """Whether to confirm now, at the event loop's time ``now_s``, when the program has got ``given`` messages."""
        return now_s >= self._confirm_at_s or self._is_due_early(given)

    def allows_direct_read(self, given: int) -> bool:
        """The opposite of `is_due`, for a caller without an event loop."""
        return time.monotonic() < self._direct_until_s and not self._is_due_early(given)

    def _is_due_early(self, given: int) -> bool:
        """Whether to confirm before the interval is over. A run does so after a growing number of messages.

        A program that one message kills within the first interval thus reaches it in a few runs. Otherwise each run
        would repeat nearly all the messages before it, and `dep2p check` would take that for progress.
        """
        return self._confirm_at_count <= _EARLY_MESSAGES and given >= self._confirm_at_count

    def note_confirming(self, now_s: float, given: int) -> None:
        """Set the next confirmation's time. Call it before this one is sent, so that a reader that polls advances."""
        self._confirm_at_count = int(given * _EARLY_GROWTH) + 1
        self._confirm_at_s = now_s + _INTERVAL_S
        self._direct_until_s = time.monotonic() + _INTERVAL_S

    def end_direct_reads(self) -> None:
        """Send the blocking client's next read through the event loop."""
        self._direct_until_s = -math.inf

    def has_drained(self, now_s: float) -> bool:
        """For a client that is stopping: whether the time for further messages is over. The first call starts it."""
        self._stop_at_s = min(self._stop_at_s, now_s + _BACKLOG_DRAIN_S)
        return now_s >= self._stop_at_s
