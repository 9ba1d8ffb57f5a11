"""Decides how much old history a capture must delete so that it does not fill its disk. Pure.

Invariant: a capture deletes no more than it has added since space became short, plus what it needs to write again after
a failed write. So it stops growing, but keeps its history when other files fill the disk.
"""

from typing import Final

_MARGIN_BYTES_MIN: Final = 128 << 20
_MARGIN_BYTES_MAX: Final = 2 << 30
_SLACK_BYTES: Final = 4 << 20
"""A capture's size varies by this much as its blocks are sealed. A smaller capture never deletes history for space."""


def margin_bytes(stored_bytes: float, disk_bytes: int) -> float:
    """Return how many bytes of the disk a capture of this size should leave free. A larger capture leaves more."""
    return min(max(stored_bytes / 8, _MARGIN_BYTES_MIN), _MARGIN_BYTES_MAX, disk_bytes / 4)


def is_crowding(unfinished_bytes: float, usable_bytes: float) -> bool:
    """Whether a channel's unfinished messages, which cannot be deleted, take enough space to warn the operator."""
    return unfinished_bytes > max(_SLACK_BYTES, usable_bytes / 2)


class DiskBudget:
    """Tracks how much one capture has grown since its disk became nearly full."""

    def __init__(self) -> None:
        self._allowed: int | None = None
        """While space is short: the bytes that the capture may still add. If negative, it must delete that many."""
        self._is_stopped = False
        self._has_made_room = False
        """Whether history was deleted after a failed write, and nothing was stored since. Deleting more would not
        help."""

    def stopped(self) -> None:
        """Record that the capture may be unable to write until it deletes some history."""
        self._is_stopped = not self._has_made_room

    @property
    def is_pressing(self) -> bool:
        """Whether history may have to be deleted even though the capture has not grown."""
        return self._is_stopped or (self._allowed is not None and self._allowed < 0)

    def excess(self, *, grown_bytes: int, stored_bytes: float, free_bytes: int, disk_bytes: int) -> int:
        """Add the growth since the last call, and return how many bytes of history must be deleted."""
        is_stopped, self._is_stopped = self._is_stopped, False
        if grown_bytes > 0:
            self._has_made_room = False
        if free_bytes >= margin_bytes(stored_bytes, disk_bytes) or stored_bytes <= _SLACK_BYTES:
            self._allowed = None
            return 0
        allowed = _SLACK_BYTES if self._allowed is None else self._allowed
        self._allowed = min(allowed - grown_bytes, free_bytes // 2)
        if is_stopped and free_bytes < _SLACK_BYTES:
            self._allowed = min(self._allowed, free_bytes - _SLACK_BYTES)
            self._has_made_room = True
        return max(0, -self._allowed)

    def freed(self, size_bytes: int) -> None:
        """Record that this many bytes of history were deleted."""
        assert self._allowed is not None
        self._allowed += size_bytes
