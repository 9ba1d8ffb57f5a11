"""Finds the primary among the hosts of a PostgreSQL address, and leaves it when a standby was promoted.

Each promotion begins a higher timeline. The driver's own choice takes the first host that accepts writes, and a
replaced primary still accepts them.
"""

import contextlib
import logging
import re
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import psycopg
from psycopg.abc import PQGen
from psycopg.rows import TupleRow

from dep2p.base.system.sockets import UNIX_FAMILY
from dep2p.calls.app_outbox.postgres import ServerPatience, with_patience
from dep2p.storage.relational.dialect import TIMEOUT_S
from dep2p.storage.replication import address_of_each_host, ask_each, without_password

logger: logging.Logger = logging.getLogger("dep2p.storage")

STALLED_S: Final = 15.0
"""The timeout for a server that hangs or is waiting for its standby."""
_SILENT_S: Final = 0.5
"""Seconds without an answer between two searches for a newer primary."""
_PROBE_S: Final = 2
_PREPARE_AFTER: Final = 5
"""Uses of a statement before it is prepared, which saves a third of a small commit's time."""
_APPLICATION: Final = "dep2p queues"
_PATIENCE: Final = ServerPatience(
    connect_timeout=5, keepalives_idle=5, keepalives_interval=2, keepalives_count=3, tcp_user_timeout=10_000
)
_END_WAIT: Final = "select pg_terminate_backend(pid) from pg_stat_activity where pid = %s and wait_event = 'SyncRep'"
_STANDBYS: Final = re.compile(r"\s*+(?:any|first)?\s*(\d+)\s*\(", re.IGNORECASE)


class _WatchedConnection(psycopg.Connection[TupleRow]):
    """A connection with a timeout for each statement.

    TCP does not notice a stopped server, and no timeout of the server ends a commit's wait for a standby.
    """

    gives_up: Callable[[float], bool] | None = None
    """Called with the seconds of silence; True ends the connection before its timeout."""
    timeout_s: float = TIMEOUT_S
    timeline = 0

    def wait[T](self, gen: PQGen[T], *arguments: Any, **named: Any) -> T:
        return super().wait(self._watched(gen), *arguments, **named)

    def _watched[T](self, gen: PQGen[T]) -> PQGen[T]:
        began_s = asked_s = time.monotonic()
        try:
            wanted = next(gen)
            while True:
                ready = yield wanted  # the driver comes back ten times a second
                if not ready and time.monotonic() - asked_s >= _SILENT_S:
                    silent_s = time.monotonic() - began_s
                    if silent_s >= self.timeout_s or (self.gives_up is not None and self.gives_up(silent_s)):
                        self._cut()
                    asked_s = time.monotonic()
                wanted = gen.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result

    def _cut(self) -> None:
        """Make the driver see a lost connection, which it can handle in every state."""
        with contextlib.suppress(OSError), socket.socket(fileno=socket.dup(self.fileno())) as same:
            same.shutdown(socket.SHUT_RDWR)


class PostgresServers:
    """The servers of one address. ``replicas``: the standbys that must have a commit. Every method blocks."""

    def __init__(self, url: str, replicas: int = 0) -> None:
        self.replicas = replicas
        self.location: str = without_password(url)
        self._urls = address_of_each_host(url)
        self.is_replicated: bool = len(self._urls) > 1 or replicas > 0
        self._timeline = 0
        """The highest timeline that was seen."""
        self._primary = ""

    def connect(self, timeout_s: float = TIMEOUT_S) -> psycopg.Connection[TupleRow]:
        """Connect to the newest primary. A statement fails after ``timeout_s``. Raises ``psycopg.Error``."""
        db = self._connect()
        db.timeout_s = timeout_s
        try:
            if is_direct(db):
                db.prepare_threshold = _PREPARE_AFTER
        except BaseException:
            db.close()
            raise
        return db

    def _connect(self) -> _WatchedConnection:
        if not self.is_replicated:
            return _connect_to(self._urls[0])
        found, reasons = ask_each(self._urls, self._timeline_of)
        if not found:
            raise psycopg.OperationalError(f"no host is the primary ({reasons})")
        url = max(found, key=lambda each: found[each])
        self._timeline = max(self._timeline, found[url])
        db = _connect_to(url)
        db.timeline = found[url]
        db.gives_up = partial(self._gives_up, url, found[url], db.info.backend_pid)
        before, self._primary = self._primary, url
        if before and before != url:
            logger.warning("the primary of the queues is %s now (timeline %d)", without_password(url), found[url])
        return db

    def is_replaced(self, db: psycopg.Connection[TupleRow]) -> bool:
        """Whether a newer primary than that of the connection is known. Asks no server."""
        return isinstance(db, _WatchedConnection) and db.timeline < self._timeline

    def _timeline_of(self, url: str) -> int | str:
        with _probe(url) as db:
            if db.execute("show transaction_read_only").fetchone() != ("off",):
                return "a standby"
            try:
                (name,) = db.execute("select pg_walfile_name(pg_current_wal_lsn())").fetchone() or ("0",)
            except psycopg.ProgrammingError, psycopg.NotSupportedError, psycopg.errors.ObjectNotInPrerequisiteState:
                return self._timeline  # a server without PostgreSQL's log
        timeline = int(name[:8], 16)
        return timeline if timeline >= self._timeline else f"replaced: timeline {timeline}, not {self._timeline}"

    def _gives_up(self, url: str, timeline: int, backend: int, silent_s: float) -> bool:
        found, _ = ask_each([each for each in self._urls if each != url], self._timeline_of)
        self._timeline = max([self._timeline, *found.values()])
        if self._timeline > timeline:
            return True
        if silent_s < STALLED_S:
            return False
        try:
            with _probe(url) as db:
                # The session would keep its locks until a standby comes. A slow statement is left running.
                if db.execute(_END_WAIT, (backend,)).fetchone():
                    logger.error(
                        "no synchronous standby of %s is confirming commits: the queues are blocked. Start one",
                        without_password(url),
                    )
        except psycopg.Error:
            return True
        return False


def is_direct(db: psycopg.Connection[TupleRow]) -> bool:
    """Whether no pooler shares the session: the server knows the same process id and client port as this end."""
    with socket.socket(fileno=socket.dup(db.fileno())) as same:
        port = None if same.family == UNIX_FAMILY else same.getsockname()[1]
    return db.execute("select pg_backend_pid(), inet_client_port()").fetchone() == (db.info.backend_pid, port)


def _connect_to(url: str) -> _WatchedConnection:
    address = with_patience(url, _APPLICATION, _PATIENCE)
    return _WatchedConnection.connect(address, autocommit=True, prepare_threshold=None)


def _probe(url: str) -> _WatchedConnection:
    address = with_patience(url, "dep2p probe", ServerPatience(connect_timeout=_PROBE_S))
    db = _WatchedConnection.connect(address, autocommit=True)
    db.timeout_s = _PROBE_S
    return db


def synchronous_standbys(names: str) -> int:
    """Return for how many standbys a commit waits, from the server's ``synchronous_standby_names``."""
    found = _STANDBYS.match(names)
    return int(found[1]) if found else int(bool(names.strip()))
