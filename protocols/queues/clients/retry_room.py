"""How many jobs that wait long for a retry may leave their room in a FIFO consumer to other keys. Pure.

A consumer cannot tell many failing keys from an outage of what its handlers need. In the first case it should pass
them; in the second, each key that it tries uses up its attempts. So it passes a limited number, a few more for each
success, and further ones slowly.
"""

from typing import Final

from dep2p.protocols.queues.clients.earlier_runs import EARLIER_RUNS_MAX

_IN_A_ROW_MAX: Final = 128
"""The most failing keys in a row that are passed at full speed."""
_PER_SUCCESS: Final = 4
"""The further keys that a success allows. Some jobs succeed even in an outage, so one must not renew all the room."""
PROBE_S: Final = 1.0
"""Beyond those, the time after which one more key is tried."""


class RetryRoom:
    """``items_max``: the consumer's own room. ``parked`` is always the number of jobs that wait long for a retry."""

    def __init__(self, items_max: int) -> None:
        self._items_max = items_max
        self._allowed = _IN_A_ROW_MAX
        self.probe_at: float | None = None
        """When to call `probe`."""

    def extra_items(self, parked: int) -> int:
        """Return how many messages the consumer may hold beyond its own room."""
        return min(parked, self._allowed, EARLIER_RUNS_MAX)

    def succeeded(self, parked: int) -> None:
        """Take a handler's success, which makes an outage less likely."""
        self._allowed = min(self._allowed + _PER_SUCCESS, parked + _IN_A_ROW_MAX)

    def gave_up(self) -> None:
        """Take back the room of a dead letter, or a long outage would make them ever faster."""
        self._allowed = max(_IN_A_ROW_MAX, self._allowed - 1)

    def watch(self, parked: int, now: float) -> None:
        """Plan the next probe, if the limit applies."""
        if self.probe_at is None and self._is_short(parked):
            self.probe_at = now + PROBE_S

    def probe(self, parked: int, now: float) -> bool:
        """Make room for one more key if that is due and still needed, and return whether it did."""
        if self.probe_at is None or now < self.probe_at:
            return False
        self.probe_at = None
        if not self._is_short(parked):
            return False
        self._allowed = max(self._allowed, parked - self._items_max) + 1
        self.watch(parked, now)
        return True

    def _is_short(self, parked: int) -> bool:
        return self._allowed < min(parked, EARLIER_RUNS_MAX)
