"""Tells a call of a handler which transactions of SQLAlchemy it begins.

It never imports SQLAlchemy. It listens to an event, since nothing lists the sessions of a context.
"""

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

_Watcher = Callable[[Any, Any], None]
_OF_THIS_CALL: Final[ContextVar[_Watcher | None]] = ContextVar("dep2p.sync.transaction_starts", default=None)
_listening: Final = threading.Lock()
"""Taken for good by the call that adds the listener of all sessions."""


def watch_transactions(watcher: _Watcher) -> None:
    """Pass on the session and each outermost transaction that begins in this copy of the context variables.

    It listens to all sessions for one event only, which apps seldom use. A thread that is in an app's own listener
    raises when that event gets another one, and so its commit would fail.
    """
    _OF_THIS_CALL.set(watcher)
    sessions = getattr(sys.modules.get("sqlalchemy.orm"), "Session", None)
    if hasattr(sessions, "in_nested_transaction") and _listening.acquire(blocking=False):  # since SQLAlchemy 1.4
        sys.modules["sqlalchemy.event"].listen(sessions, "after_transaction_create", _on_transaction)


def _on_transaction(session: Any, transaction: Any) -> None:
    if (watcher := _OF_THIS_CALL.get()) is not None and transaction.parent is None:
        watcher(session, transaction)
