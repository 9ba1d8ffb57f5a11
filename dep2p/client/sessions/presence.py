"""The open call by which a daemon knows that the program of a session lives, however long it makes no other."""

import logging
import weakref
from collections.abc import Awaitable, Callable
from typing import Final

from dep2p.client.reconnection.outages import repeated_quietly
from dep2p.client.reconnection.recovery import RecoveryTask
from dep2p.client.transport import Transport
from dep2p.control.errors import code_of
from dep2p.errors import Dep2pError, SessionNotFoundError
from dep2p.errors.outside_text import one_line

_logger = logging.getLogger("dep2p.client")

TAKEN: Final = frozenset({"D5012"})
"""Another program has resumed the session with its token, so this one must not take it back."""


class SessionPresence:
    """Holds that call in a task of its own, and opens it again after a lost connection or a restart of the daemon.

    The reader cannot be left to do that: it may be busy for longer than the daemon or the server would wait.
    The task refers to its session only weakly, and ends when the program has dropped that.
    """

    def __init__(
        self, transport: Transport, path: str, resume: Callable[[int], Awaitable[None]], attachments: int
    ) -> None:
        """``resume(attachments)``, a method of the session, attaches it to a daemon that does not have it."""
        self._transport = transport
        self._path = path
        self._task = RecoveryTask(transport.watch, self._run)
        self._resume = weakref.WeakMethod(resume, self._dropped)
        self._attachments = attachments
        self.taken_over: Dep2pError | None = None
        """The daemon's error, once another program has the session."""
        self._task.start()

    def end(self) -> None:
        """Close the call, after which the daemon waits a minute for another. Idempotent."""
        self._task.cancel()

    def _dropped(self, _method: object) -> None:
        if not self._task.has_ended:
            self._task.cancel_soon()

    async def _run(self) -> None:
        try:
            await repeated_quietly(self._transport.watch, self._hold, ends_with=TAKEN)
        except Dep2pError as error:
            if code_of(error) in TAKEN:
                self.taken_over = error
            _logger.debug("%s ends: %s", self._path, one_line(str(error)))  # the program's next call meets the cause

    async def _hold(self, has_begun: Callable[[], None]) -> None:
        """Return when the daemon has ended the call with its session, or when a new presence follows this one."""
        try:
            async with self._transport.lines("GET", self._path) as lines:
                has_begun()
                await lines.next_line()
        except StopAsyncIteration:
            return
        except SessionNotFoundError:
            if self._transport.watch.bounds.feed_s and (resume := self._resume()) is not None:
                await resume(self._attachments)
