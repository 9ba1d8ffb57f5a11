"""How many messages a push consumer asks for, by the speed of its handlers. Pure.

Quick handlers need messages in reserve, or they wait for the broker's commits. With slow handlers, a reserve only keeps
jobs from idle workers, and puts them ahead of urgent ones.
"""

import math
from typing import Final

STALL_S: Final = 1.0
"""If a prefetched message has waited this long, the handlers are slower than they were."""
_RESERVE_S: Final = 0.5
"""The work that a consumer keeps in reserve."""
_WEIGHT: Final = 0.25
"""The share of the latest handler in the mean duration."""
_SHORTEST_S: Final = 1e-6
_GROWTH_ITEMS: Final = 3
"""What one confirmed result may add to the window. The first results do not show yet whether their link is thin."""


class Prefetch:
    """A window between ``least``, which keeps every handler busy, and ``most``."""

    def __init__(self, least: int, most: int) -> None:
        self._least = min(least, most)
        self._most = most
        self._mean_s: float | None = None
        self._round_trip_s = math.inf
        self.window: int = self._least
        """The messages to hold, in handlers or in reserve."""

    def handled(self, duration_s: float) -> None:
        """Note how long a handler took."""
        before_s = duration_s if self._mean_s is None else self._mean_s
        self._mean_s = before_s + _WEIGHT * (duration_s - before_s)
        rounds = int(_RESERVE_S / (self._mean_s + _SHORTEST_S))
        self.window = min(self._most, self._least * (1 + rounds))

    def confirmed(self, duration_s: float, waited_s: float) -> None:
        """Do as `handled` for a result that has waited for its confirmation.

        Its wait behind other results counts as work. The round trip does not, since only a reserve can bridge that.
        """
        before, self._round_trip_s = self.window, min(self._round_trip_s, waited_s)
        self.handled(duration_s + waited_s - self._round_trip_s)
        self.window = min(self.window, before + _GROWTH_ITEMS)

    def stalled(self) -> None:
        """Keep no reserve until handlers end quickly again."""
        self._mean_s = max(self._mean_s or 0.0, STALL_S)
        self.window = self._least
