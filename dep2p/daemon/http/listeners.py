"""The sockets of the control API: a private Unix socket, loopback TCP with its token, and TCP for TLS."""

import contextlib
import os
import socket
import stat
from pathlib import Path

import trio

from dep2p.base.files.bounded_files import read_text
from dep2p.base.seams import entropy
from dep2p.base.system.files import open_descriptor
from dep2p.base.system.permissions import exposure
from dep2p.base.system.sockets import UNIX_FAMILY, listen_tcp, unix_family
from dep2p.config.validation import split_address, split_loopback
from dep2p.daemon.problems import Problem
lazy from dep2p.base.files.port_file import PortFile, connect_by_file

_BACKLOG = 128
_STALE_TIMEOUT_S = 1.0


def open_unix(path: Path) -> trio.SocketListener:
    """Listen at ``path``, mode 0600. It replaces a socket that a dead daemon left, never one of a live daemon.

    Raises :class:`Problem` D3005.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        _remove_stale(path)
        opened = socket.socket(unix_family(), socket.SOCK_STREAM)
        try:
            before = os.umask(0o177)  # from its first moment, the socket is for its owner alone
            try:
                opened.bind(str(path))
            finally:
                os.umask(before)
            opened.listen(_BACKLOG)
        except BaseException:
            opened.close()
            raise
    except OSError as error:
        raise Problem("D3005", f"cannot listen on the control socket {path}: {error.strerror or error}") from None
    return trio.SocketListener(trio.socket.from_stdlib_socket(opened))


def open_port_file(path: Path) -> "tuple[trio.SocketListener, PortFile]":
    """Like `open_unix`, without Unix sockets. Each connection must then pass a `PortGuard`."""
    try:
        with contextlib.suppress(FileNotFoundError, ConnectionError, TimeoutError):
            connect_by_file(path, _STALE_TIMEOUT_S).close()
            raise _taken(path)
        with contextlib.ExitStack() as undo:
            opened = undo.enter_context(listen_tcp("127.0.0.1", 0, _BACKLOG))
            file = PortFile.create(path, opened.getsockname()[1])
            if exposed := exposure(path, "the control socket"):
                raise Problem("D3005", exposed)
            undo.pop_all()
    except OSError as error:
        raise Problem("D3005", f"cannot listen on the control socket {path}: {error.strerror or error}") from None
    return trio.SocketListener(trio.socket.from_stdlib_socket(opened)), file


def check_socket_path(path: Path) -> None:
    """Raise :class:`Problem` D3005 if another kind of file is in the control socket's place."""
    if UNIX_FAMILY is not None and os.path.lexists(path) and not stat.S_ISSOCK(path.lstat().st_mode):
        raise Problem("D3005", f"{path} exists and is not a socket")


def _remove_stale(path: Path) -> None:
    if not os.path.lexists(path):
        return
    check_socket_path(path)
    with socket.socket(unix_family(), socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
        except BlockingIOError:
            pass  # a daemon listens there, and is busy
    raise _taken(path)


def _taken(path: Path) -> Problem:
    return Problem("D3005", f"another program is listening on {path}: give each daemon a [control] socket of its own")


def open_tcp(text: str) -> trio.SocketListener:
    """Listen at loopback ``HOST:PORT``. Raises ConfigError, :class:`Problem` D3005."""
    host, port = split_loopback(text, "[control] tcp")
    return _open(host, port, text)


def open_tls(text: str) -> trio.SocketListener:
    """Listen at ``HOST:PORT`` of any network, for TLS. Raises ConfigError, :class:`Problem` D3005."""
    host, port = split_address(text, "[control] tls")
    return _open(host, port, text)


def open_probes(text: str) -> trio.SocketListener:
    """Listen at ``HOST:PORT`` of any network, for health probes. Raises ConfigError, :class:`Problem` D3005."""
    host, port = split_address(text, "[control] probes")
    return _open(host, port, text, "health probes")


def open_dashboard(text: str) -> trio.SocketListener:
    """Listen at loopback ``HOST:PORT`` for browsers. Raises ConfigError, :class:`Problem` D3005."""
    host, port = split_loopback(text, "[dashboard] listen")
    return _open(host, port, text, "the dashboard")


def _open(host: str, port: int, text: str, purpose: str = "the control API") -> trio.SocketListener:
    try:
        opened = listen_tcp(host, port, _BACKLOG)
    except OSError as error:
        raise Problem("D3005", f"cannot listen on {text} for {purpose}: {error.strerror or error}") from None
    return trio.SocketListener(trio.socket.from_stdlib_socket(opened))


def load_token(path: Path) -> str:
    """Return the bearer token; made (mode 0600) when the file is missing. Raises :class:`Problem` D3005."""
    try:
        try:
            descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            return read_token(path)
        token = entropy.token_urlsafe(32)
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(token + "\n")
    except OSError as error:
        raise Problem("D3005", f"cannot use the token file {path}: {error}") from None
    return token


def read_token(path: Path, *, allows_open: bool = False) -> str:
    """Return the bearer token in a file. Raises :class:`Problem` D3005."""
    try:
        token = read_text(path).strip()
        if not allows_open and (exposed := exposure(path, "the token file")):
            raise Problem("D3005", exposed)
    except OSError as error:
        raise Problem("D3005", f"cannot use the token file {path}: {error.strerror or error}") from None
    if len(token) < 16 or not token.isascii() or not token.isprintable() or " " in token:
        raise Problem("D3005", f"{path} does not contain a token (16 characters or more): delete it")
    return token


def tcp_stream_under(stream: object) -> trio.SocketStream | None:
    """Return the TCP connection that carries a stream, if one does."""
    stream = getattr(stream, "transport_stream", stream)
    if isinstance(stream, trio.SocketStream) and stream.socket.family in (socket.AF_INET, socket.AF_INET6):
        return stream
    return None
