"""Connects to a MySQL or MariaDB server that may be slow, silent or gone."""

import contextlib
import math
import socket
import ssl
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CLIENT, CR

from dep2p.base.files.pem import load_authorities, load_certificate
from dep2p.storage.relational.dialect import TIMEOUT_S, SqlRow, Values

_PARAMETERS: Final = ("ssl", "ssl_ca", "ssl_cert", "ssl_key", "ssl_mode", "unix_socket")
_SSL_MODES: Final = ("VERIFY_CA", "VERIFY_IDENTITY")
_CONNECT_S: Final = 5
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 10_000}
"""A lost machine is noticed in about ten seconds."""
_ENDS_SESSION: Final = (1047, 1053, 1180, 1290, 1317, 1836, 1927, 4031)
"""Errors after which a new connection may work: a shutdown, a kill, a doubtful commit, a demoted primary, a timeout."""
_SESSION: Final = """
set session sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_safe_updates = 0, completion_type = 0,
    innodb_lock_wait_timeout = 1, wait_timeout = %(idle_s)s, net_read_timeout = %(idle_s)s
"""


class MysqlAddress:
    """A parsed ``mysql://`` address. Raises ``ValueError``, whose text has no part of the address."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        if "," in parts.netloc.rpartition("@")[2]:
            raise ValueError("the address of a store in MySQL must name one host: that of the primary, or of its proxy")
        pairs = parse_qsl(parts.query, keep_blank_values=True)
        # MySQL's own clients write ssl-mode and ssl-ca.
        self.parameters: dict[str, str] = {name.replace("-", "_"): value for name, value in pairs}
        if not all(name in _PARAMETERS and value for name, value in self.parameters.items()):
            raise ValueError(f"the address of a store in MySQL accepts only the parameters {', '.join(_PARAMETERS)}")
        if self.parameters.get("ssl", "true") != "true":
            raise ValueError("write ssl=true in the address of the store, or leave it out")
        mode = self.parameters.get("ssl_mode", "VERIFY_IDENTITY").upper()
        if mode not in _SSL_MODES:
            raise ValueError(f"ssl_mode in the address of the store must be {' or '.join(_SSL_MODES)}")
        self._checks_host = mode == "VERIFY_IDENTITY"
        if not self._checks_host and "ssl_ca" not in self.parameters:
            raise ValueError(
                "ssl_mode=VERIFY_CA needs ssl_ca, the file of the server's CA: with the system's CAs, any "
                "website's certificate would pass"
            )
        self.host: str = parts.hostname or "localhost"
        self.port: int = parts.port or 3306
        self.user: str = unquote(parts.username or "")
        self.password: str = unquote(parts.password or "")
        self.database: str = unquote(parts.path[1:])
        if not self.database:
            raise ValueError("the address of the store names no database: write mysql://USER:PASSWORD@HOST/DATABASE")

    def tls(self) -> ssl.SSLContext | None:
        """Return a context that verifies the server, if the address asks for TLS. Raises ``OSError``."""
        if not any(name.startswith("ssl") for name in self.parameters):
            return None
        if ca_file := self.parameters.get("ssl_ca"):
            load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), Path(ca_file))  # explains an unusable file
        context = ssl.create_default_context(cafile=ca_file)
        context.check_hostname = self._checks_host
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the certificates that MySQL generates do not pass it
        if "ssl_cert" in self.parameters:
            cert_file = self.parameters["ssl_cert"]
            load_certificate(context, Path(cert_file), Path(self.parameters.get("ssl_key", cert_file)))
        return context


class MysqlConnection:
    """One connection. The server ends it, and undoes its transaction, when it is silent for ``idle_s``.

    Every method blocks, for ``timeout_s`` at most without an answer, and raises ``pymysql.Error``.
    """

    def __init__(self, address: MysqlAddress, idle_s: float, timeout_s: float = TIMEOUT_S) -> None:
        path = address.parameters.get("unix_socket")
        try:
            self._db = pymysql.connect(
                host=address.host,
                port=address.port,
                unix_socket=path,
                user=address.user or None,
                password=address.password.encode(),
                database=address.database,
                ssl=address.tls(),
                charset="utf8mb4",
                autocommit=True,
                client_flag=CLIENT.FOUND_ROWS,  # an update counts the rows that it matches, changed or not
                program_name="dep2p queues",
                read_timeout=timeout_s,
                write_timeout=timeout_s,
                defer_connect=True,
            )
            self._db.connect(None if path else _dial(address))
        except OSError as error:
            raise pymysql.OperationalError(CR.CR_CONN_HOST_ERROR, f"cannot connect: {error}") from None
        try:
            self.change(_SESSION, {"idle_s": max(2, math.ceil(idle_s))})
            self.packet_bytes_max: int = self.rows("select @@max_allowed_packet")[0][0]
        except BaseException:
            self.close()
            raise

    @property
    def closed(self) -> bool:
        """Whether it was closed or lost."""
        return not self._db.open

    def close(self) -> None:
        """Disconnect. Idempotent."""
        with contextlib.suppress(pymysql.Error):
            self._db.close()

    def rows(self, query: str, values: Values = ()) -> list[SqlRow]:
        """Run a query."""
        with self._cursor() as cursor:
            cursor.execute(query, values)
            return list(cursor.fetchall())

    def change(self, query: str, values: Values = ()) -> int:
        """Run a statement; return how many rows it matched."""
        with self._cursor() as cursor:
            return int(cursor.execute(query, values))

    def change_each(self, query: str, rows: Sequence[Values]) -> None:
        """Run a statement for each row; the driver joins the rows of an insert."""
        with self._cursor() as cursor:
            cursor.max_stmt_length = min(cursor.max_stmt_length, self.packet_bytes_max // 2)
            cursor.executemany(query, rows)

    @contextlib.contextmanager
    def transaction(self, *, is_trial: bool) -> Generator[None]:
        """Commit at the end of the block; roll back after an error, and after a trial."""
        self.change("BEGIN")
        try:
            yield
            self.change("ROLLBACK" if is_trial else "COMMIT")
        except BaseException:
            try:
                self.change("ROLLBACK")
            except pymysql.Error:
                self.close()
            raise

    @contextlib.contextmanager
    def _cursor(self) -> Generator[Any]:
        try:
            with self._db.cursor() as cursor:
                yield cursor
        except pymysql.Error as error:
            if code_of(error) in _ENDS_SESSION:
                self.close()
            raise


def code_of(error: Exception) -> int:
    """Return the server's or the driver's number of an error; 0 for none."""
    return error.args[0] if error.args and isinstance(error.args[0], int) else 0


def _dial(address: MysqlAddress) -> socket.socket:
    """Return a socket whose server has begun to greet. The driver would wait for its whole read timeout."""
    with contextlib.ExitStack() as stack:
        made = stack.enter_context(socket.create_connection((address.host, address.port), _CONNECT_S))
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                made.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        made.recv(1, socket.MSG_PEEK)
        made.settimeout(None)
        stack.pop_all()
        return made
