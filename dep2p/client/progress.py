"""Tells the daemon that a program works through a backlog, so that the daemon keeps the program's answer open.

Credit cannot show that. The client returns credit for each half window, and a slow program may need hours for one.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from dep2p.base.seams import time

_INTERVAL_S: Final = 1.0


class ProgressNotes:
    """Paces the notes of one streamed answer. Its reader checks `due_at_s` whenever the program asks for an item."""

    __slots__ = ("_send", "due_at_s")

    def __init__(self, send: Callable[[], Awaitable[None]]) -> None:
        self._send = send
        self.due_at_s: float = time.monotonic() + _INTERVAL_S
        """The monotonic time of the next note. It is no method, because readers check it for each item."""

    async def note(self) -> None:
        """Send a note. Other tasks may run meanwhile, so call it before you take an item."""
        self.due_at_s = time.monotonic() + _INTERVAL_S
        await self._send()
