"""The failed messages of a producer for which its program has not waited."""

import math
from collections.abc import Callable
from typing import Final

_UNSEEN_S: Final = 60.0
"""The time that a program has to wait for a failed message, before the failure is logged."""


class UnseenFailures:
    """Counts the messages and keeps none of them, so an outage costs no memory."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.count: int = 0
        self.error: Exception | None = None
        """The first error since `count` was 0."""
        self._logged = 0
        self._log_at_s = math.inf

    def add(self, error: Exception) -> None:
        """Count a message that has failed while nobody waited for it."""
        if not self.count:
            self.error, self._log_at_s, self._logged = error, self._now() + _UNSEEN_S, 0
        self.count += 1

    def seen(self) -> None:
        """Note that the program has waited for one of the messages after all."""
        self.count -= 1

    def takes_log_turn(self) -> bool:
        """Return whether there are new failures to log, which is true once a minute at most."""
        if self.count <= self._logged or self._now() < self._log_at_s:
            return False
        self._logged, self._log_at_s = self.count, self._now() + _UNSEEN_S
        return True
