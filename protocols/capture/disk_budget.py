"""How much of its oldest history a capture gives up, so that it does not fill its disk. Pure.

Invariant: a capture gives up no more than it has added since room became short, and what it takes to write again
after a refusal. So it stops growing, and a disk that other files fill costs it nothing that it already has room for.
"""

from typing import Final

_MARGIN_BYTES_MIN: Final = 128 << 20
_MARGIN_BYTES_MAX: Final = 2 << 30
_SLACK_BYTES: Final = 4 << 20
"""A capture's size swings by this much as its blocks are sealed. One that is smaller gives up nothing."""


def margin_bytes(stored_bytes: float, disk_bytes: int) -> float:
    """Return the room that a capture of some size leaves free. A small one is not what fills the disk."""
    return min(max(stored_bytes / 8, _MARGIN_BYTES_MIN), _MARGIN_BYTES_MAX, disk_bytes / 4)


def is_crowding(unfinished_bytes: float, usable_bytes: float) -> bool:
    """Whether messages that cannot be given up take so much of a capture's room that its operator should know."""
    return unfinished_bytes > max(_SLACK_BYTES, usable_bytes / 2)


class DiskBudget:
    """The budget of one capture."""

    def __init__(self) -> None:
        self._allowed: int | None = None
        """While room is short: the bytes that it may still add. Below 0 it owes them."""
        self._is_stopped = False
        self._has_made_room = False
        """Whether history has gone for a stop, and nothing was added since. Giving up more would not help then."""

    def stopped(self) -> None:
        """Note that the capture may be unable to grow until some history goes."""
        self._is_stopped = not self._has_made_room

    @property
    def is_pressing(self) -> bool:
        """Whether history may have to go although the capture has not grown."""
        return self._is_stopped or (self._allowed is not None and self._allowed < 0)

    def excess(self, *, grown_bytes: int, stored_bytes: float, free_bytes: int, disk_bytes: int) -> int:
        """Take the growth since the last call, and return how many bytes must go."""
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
        """Note that history has gone."""
        assert self._allowed is not None
        self._allowed += size_bytes
