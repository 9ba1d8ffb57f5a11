"""When the handler of a served session is cancelled, once that session is over.

A handler that watches for the end gets time to clean up. Any other is cancelled at once: it waits for something else,
such as its user's mailbox, and would take the next item there, which it can no longer push.
"""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import anyio

GRACE_S: Final = 5.0
"""Seconds for a watching handler to end after its session, as a `Node` gives by default."""

_current: ContextVar["HandlerGrace | None"] = ContextVar("dep2p_session_handler", default=None)


class HandlerGrace:
    """Observes one handler and the tasks that it starts. What other tasks do with its session does not count."""

    def __init__(self) -> None:
        self._is_watching = False
        self._calls = 0
        self._scope: anyio.CancelScope | None = None
        """The handler's scope, once the session is over."""

    def enter_handler(self) -> None:
        """Take the calling task as the handler."""
        _current.set(self)

    def note_watching(self) -> None:
        """Note that the caller looks out for the end, or knows of it."""
        self._is_watching |= _current.get() is self

    @contextmanager
    def calling(self) -> Generator[None]:
        """Put off the decision during a call that may bring the end as its error."""
        count = int(_current.get() is self)
        self._calls += count
        try:
            yield
        finally:
            self._calls -= count
            self._cancel_if_unaware()

    def begin(self, scope: anyio.CancelScope) -> None:
        """Act on the end of the session."""
        self._scope = scope
        scope.deadline = anyio.current_time() + GRACE_S
        self._cancel_if_unaware()

    def _cancel_if_unaware(self) -> None:
        if self._scope is not None and not self._is_watching and not self._calls:
            self._scope.cancel()
