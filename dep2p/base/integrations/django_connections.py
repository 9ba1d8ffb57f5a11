"""Handler hooks that close Django's stale database connections. They never import Django.

Django closes them at the start and end of each HTTP request. A worker has no requests, so it would keep a broken
connection for good, and one restart of the database would fail every later message.
"""

import logging
import math
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Final, Protocol

_logger = logging.getLogger("dep2p.client")
_PING_INTERVAL_S: Final = 1.0


class _DjangoConnection(Protocol):
    connection: object
    in_atomic_block: bool

    def is_usable(self) -> bool: ...
    def close(self) -> None: ...
    def close_if_unusable_or_obsolete(self) -> None: ...


@contextmanager
def closing_old_connections(_call: object = None) -> Generator[None]:
    """The hook of a blocking handler, whose thread has connections of its own: treat it as a request."""
    _for_each_connection(_close_if_old)
    try:
        yield
    finally:
        _for_each_connection(_close_if_old)


class SharedConnectionCheck:
    """The hook of an asynchronous handler. All tasks share the connections of asgiref's one thread, so closing a
    healthy one could break another task's cursor. They are pinged instead: after a failure, and once a second."""

    def __init__(self) -> None:
        self._next_ping_s = -math.inf

    @contextmanager
    def __call__(self, _call: object) -> Generator[None]:
        if (now := time.monotonic()) >= self._next_ping_s and "django.db" in sys.modules:
            self._next_ping_s = now + _PING_INTERVAL_S
            # A hook cannot await `sync_to_async`. The thread works in order, so this precedes the handler's queries.
            asgiref = sys.modules["asgiref.sync"]
            thread = getattr(asgiref.AsyncToSync.executors, "current", None)
            with suppress(RuntimeError):  # the program is exiting
                (thread or asgiref.SyncToAsync.single_thread_executor).submit(_for_each_connection, _close_if_broken)
        try:
            yield
        except Exception:
            self._next_ping_s = -math.inf
            raise


def _close_if_old(connection: _DjangoConnection) -> None:
    connection.close_if_unusable_or_obsolete()


def _close_if_broken(connection: _DjangoConnection) -> None:
    if not connection.is_usable():
        connection.close()


def _for_each_connection(check: Callable[[_DjangoConnection], None]) -> None:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return
    for each in connections.all(initialized_only=True):
        if each.connection is not None and not each.in_atomic_block:  # a test or another task owns the transaction
            try:
                check(each)
            except Exception:  # it must not fail a job that is done
                _logger.warning("could not close Django's database connection %r", each.alias, exc_info=True)
