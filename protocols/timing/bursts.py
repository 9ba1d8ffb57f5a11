"""Sends messages that may still be taken back in short bursts, so that they wait in the outbox and not in a link. Pure.

Bytes that were written cannot be recalled, and a link's buffers hold minutes of a thin line's traffic.
"""

from typing import Final

LAG_S: Final = 1.0
"""A link is backed up if a message has been on its way for this long."""
_BURST_S: Final = 4.0
"""Bursts grow while they arrive within this time. It is above the longest round trip that the defaults allow for."""
_BURST_BYTES_MIN: Final = 8_192


class Bursts:
    """The pace of one backlog. Each burst begins when the one before has arrived."""

    def __init__(self, began_s: float) -> None:
        self.left_bytes: int = 0
        """What the current burst may still send. The caller subtracts what it writes."""
        self._size_bytes = _BURST_BYTES_MIN
        self._began_s = began_s

    def allowance(self, now: float, *, has_all_arrived: bool) -> int:
        """Return how many bytes may be written now."""
        if has_all_arrived:
            is_quick = now < self._began_s + _BURST_S
            self._size_bytes = 2 * self._size_bytes if is_quick else max(_BURST_BYTES_MIN, self._size_bytes // 2)
            self.left_bytes, self._began_s = self._size_bytes, now
        return max(0, self.left_bytes)
