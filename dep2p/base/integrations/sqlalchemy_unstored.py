"""Warns when changed objects of the program's SQLAlchemy session are lost, after an extra session has committed.

It never imports SQLAlchemy. `flask_contexts` says when a call gets an extra session.
"""

import atexit
import sys
from typing import Any, Final
from weakref import WeakSet

from dep2p.base.mistake_warnings import warn_once

_awaiting_commit: Final[WeakSet[Any]] = WeakSet()
"""The program's sessions with changes that the commit of an extra session has missed."""


def watch_unstored_objects(session: Any) -> None:
    """They may be left to a later commit of the program, so only their loss gets a warning."""
    if session is None or session in _awaiting_commit or not _has_changes(session):
        return
    listen = sys.modules["sqlalchemy.event"].listen
    listen(session, "after_commit", _on_programs_commit)
    listen(session, "after_transaction_end", _on_programs_transaction_end)
    _awaiting_commit.add(session)
    if not session.identity_map.check_modified():  # another thread has committed meanwhile
        _awaiting_commit.discard(session)


def _has_changes(session: Any) -> bool:
    """An object is also dirty when it was given the value that it had."""
    try:
        return any(map(session.is_modified, session.dirty))
    except (RuntimeError, KeyError):  # the program's thread is using the session, and the handler must not fail
        return False


def _on_programs_commit(session: Any) -> None:
    if not session.in_nested_transaction():
        _awaiting_commit.discard(session)


def _on_programs_transaction_end(session: Any, transaction: Any) -> None:
    if transaction.parent is None and session in _awaiting_commit:
        _awaiting_commit.discard(session)
        _warn_of_lost_changes()


@atexit.register
def _warn_at_exit() -> None:
    """A script that pushes its context may never close its session."""
    if _awaiting_commit:
        _warn_of_lost_changes()


def _warn_of_lost_changes() -> None:
    warn_once(
        "a handler committed a session of its own, while the program's database session held changed objects that "
        "this commit did not store, nor a later one: load a job's rows in its handler, or commit them in the program",
        "dep2p.client",
    )
