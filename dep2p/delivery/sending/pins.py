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
        """Note the start of a backfill."""
        self._count += 1

    def remove(self) -> None:
        """Note the end of a backfill."""
        assert self._count > 0
        self._count -= 1
        if not self._count:
            actions, self._deferred = self._deferred, []
            for each in actions:
                each()
            self._on_free()

    def when_free(self, action: Callable[[], None]) -> None:
        """Do something once no backfill needs the stored messages."""
        if self._count:
            self._deferred.append(action)
        else:
            action()
