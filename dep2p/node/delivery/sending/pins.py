"""Keeps a lane's stored messages while backfills copy from it."""

from collections.abc import Callable


class LanePins:
    """Counts the backfills that are copying from a lane. The object is truthy while there is one."""

    def __init__(self, on_free: Callable[[], object]) -> None:
        self._on_free = on_free
        self._count = 0
        self._deferred: list[Callable[[], None]] = []

    def __bool__(self) -> bool:
        return self._count > 0

    def add(self) -> None:
        """Record that a backfill starts to copy from the lane, so that the lane's stored messages must stay."""
        self._count += 1

    def remove(self) -> None:
        """Record that a backfill has finished. After the last backfill, run the deferred actions and ``on_free``."""
        assert self._count > 0
        self._count -= 1
        if not self._count:
            actions, self._deferred = self._deferred, []
            for each in actions:
                each()
            self._on_free()

    def when_free(self, action: Callable[[], None]) -> None:
        """Call ``action`` now if no backfill is copying from the lane, and otherwise when the last has finished."""
        if self._count:
            self._deferred.append(action)
        else:
            action()
