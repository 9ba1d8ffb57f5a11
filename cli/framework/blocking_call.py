"""One GET of the control API without an event loop: asyncio, anyio and the client are half of a command's start."""

import socket
from pathlib import Path
from typing import Final, TypeVar

import h11
import msgspec

_TIMEOUT_S: Final = 1.0
_READS_MAX: Final = 256
_READ_BYTES: Final = 65_536

R = TypeVar("R", bound=msgspec.Struct)


def try_get(socket_path: Path, path: str, kind: type[R]) -> R | None:
    """Return the answer of the daemon at a Unix socket, or None after any failure.

    The caller then asks again with the client, which alone waits, retries and explains errors.
    """
    http = h11.Connection(h11.CLIENT)
    request = h11.Request(method="GET", target=path, headers=[("host", "dep2p"), ("connection", "close")])
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_TIMEOUT_S)
            connection.connect(str(socket_path))
            connection.sendall(http.send(request) + http.send(h11.EndOfMessage()))
            body = bytearray()
            for _ in range(_READS_MAX):
                http.receive_data(connection.recv(_READ_BYTES))
                while (event := http.next_event()) is not h11.NEED_DATA:
                    if isinstance(event, h11.EndOfMessage):
                        return msgspec.json.decode(body, type=kind)
                    if isinstance(event, h11.Data):
                        body += event.data
                    elif not isinstance(event, h11.Response) or event.status_code != 200:
                        return None
    except (OSError, ValueError, RecursionError, h11.RemoteProtocolError):
        return None
    return None
