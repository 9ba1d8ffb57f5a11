"""The ids for which a consume loop has lately sent a result. Pure.

A result names only its message. So after a broker's restart it settles the message's new delivery, which may already be
on its way to the loop.
"""

from typing import Final

_KEPT_MIN: Final = 1_024


class SettledIds:
    """Remembers an id for at least as many later results as deliveries can be on their way."""

    def __init__(self, max_in_flight: int) -> None:
        self._kept = max(_KEPT_MIN, 2 * max_in_flight)
        self._new: set[str] = set()
        self._old: set[str] = set()

    def add(self, message_id: str) -> None:
        """Remember a result."""
        if len(self._new) >= self._kept:
            self._old, self._new = self._new, set()
        self._new.add(message_id)

    def __contains__(self, message_id: str) -> bool:
        return message_id in self._new or message_id in self._old
