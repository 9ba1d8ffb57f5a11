"""Notices changes that a handler leaves in a session of SQLAlchemy, and that a teardown discards.

It never imports SQLAlchemy. It listens to events, since nothing lists the sessions of a context.
"""

import re
import sys
import threading
from collections.abc import MutableMapping
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

_WRITE: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE|MERGE)\b", re.IGNORECASE)
_HAS_CHANGES: Final[ContextVar[MutableMapping[Any, bool] | None]] = ContextVar("dep2p.sync.has_changes", default=None)
"""For each session whose transaction this call has begun and not committed."""
_listening: Final = threading.Lock()
"""Taken for good by the call that adds the listeners."""


def listen_to_sessions() -> None:
    """Idempotent. Call it before handlers overlap: SQLAlchemy cannot add a listener while that event is running."""
    sessions = getattr(sys.modules.get("sqlalchemy.orm"), "Session", None)
    if hasattr(sessions, "in_nested_transaction") and _listening.acquire(blocking=False):  # since SQLAlchemy 1.4
        listen = sys.modules["sqlalchemy.event"].listen
        listen(sessions, "after_transaction_create", _on_transaction)
        listen(sessions, "after_begin", _on_connection)
        listen(sessions, "after_commit", _on_commit)


class UncommittedRows:
    """Watches the sessions of one call. Create it in a copy of the context variables that ends with the call."""

    def __init__(self) -> None:
        self._has_changes = WeakKeyDictionary[Any, bool]()
        self._changed: list[Any] = []
        _HAS_CHANGES.set(self._has_changes)

    def before_teardown(self) -> None:
        """Note the sessions that still have changes, flushed or not."""
        for session, has_written in self._has_changes.copy().items():
            is_changed = has_written or session.new or session.deleted or session.identity_map.check_modified()
            if is_changed and session.in_transaction():
                self._has_changes[session] = True
                self._changed.append(session)

    def were_discarded(self) -> bool:
        """Whether the teardown has ended a transaction with changes, and not by a commit."""
        return any(self._has_changes.get(session) and not session.in_transaction() for session in self._changed)


def _on_transaction(session: Any, transaction: Any) -> None:
    if (has_changes := _HAS_CHANGES.get()) is not None and transaction.parent is None:
        has_changes[session] = False


def _on_connection(session: Any, transaction: Any, connection: Any) -> None:
    if (has_changes := _HAS_CHANGES.get()) is None or transaction.parent is not None:
        return

    def on_statement(_connection: Any, _cursor: Any, statement: str, *_details: Any) -> None:
        if session in has_changes and _WRITE.match(statement):
            has_changes[session] = True

    sys.modules["sqlalchemy.event"].listen(connection, "after_cursor_execute", on_statement)


def _on_commit(session: Any) -> None:
    if (has_changes := _HAS_CHANGES.get()) is not None and not session.in_nested_transaction():
        has_changes.pop(session, None)
