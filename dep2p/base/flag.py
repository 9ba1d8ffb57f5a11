"""An event that can be cleared."""

from collections.abc import Awaitable, Callable
from typing import Protocol


class _Event(Protocol):
    def is_set(self) -> bool: ...

    def set(self) -> None: ...

    def wait(self) -> Awaitable[object]: ...


class Flag:
    """Wakes the tasks that wait for it, and stays set until it is cleared. A task that was woken stays so.

    It takes `trio.Event` or `anyio.Event`, since a node loads no anyio, and a client no trio.
    """

    __slots__ = ("_event", "_new_event")

    def __init__(self, new_event: Callable[[], _Event]) -> None:
        self._new_event = new_event
        self._event = new_event()

    def is_set(self) -> bool:
        """Whether a wait would end at once."""
        return self._event.is_set()

    def set(self) -> None:
        """End all waits, also later ones."""
        self._event.set()

    def clear(self) -> None:
        """Make later waits last until the next `set`."""
        if self._event.is_set():
            self._event = self._new_event()

    def pulse(self) -> None:
        """End the present waits only."""
        self._event.set()
        self._event = self._new_event()

    def wait(self) -> Awaitable[object]:
        """Wait until it is set. The wait begins with this call, so a `pulse` before the ``await`` ends it too."""
        return self._event.wait()
