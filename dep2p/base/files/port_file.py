"""What stands in for a Unix socket on Windows: a private file with a loopback port and two secrets.

Every user of the machine can connect to the port, and can listen on it once the daemon has died. So the client sends
the first secret, and the daemon answers with the second. Both are new at each start.
"""

import contextlib
import errno
import hmac
import re
import socket
from pathlib import Path
from typing import Final, NamedTuple, Self

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.seams import entropy
from dep2p.base.system.files import open_descriptor

SECRET_BYTES: Final = 32
_CONTENT: Final = re.compile(rb"dep2p-port ([0-9]{1,5}) ([0-9a-f]{64}) ([0-9a-f]{64})\n")


class PortFile(NamedTuple):
    """The content of such a file."""

    port: int
    of_client: bytes
    of_daemon: bytes

    @classmethod
    def create(cls, path: Path, port: int) -> Self:
        """Write the file with new secrets. Raises ``OSError``."""
        made = cls(port, entropy.token_bytes(SECRET_BYTES), entropy.token_bytes(SECRET_BYTES))
        replace_private_file(path, f"dep2p-port {port} {made.of_client.hex()} {made.of_daemon.hex()}\n".encode())
        return made

    @classmethod
    def read(cls, path: Path) -> Self:
        """Raises ``OSError``."""
        with open(path, "rb", opener=open_descriptor) as file:
            found = _CONTENT.fullmatch(read_bytes(file))
        if found is None or int(found[1]) > 65_535:
            raise OSError(errno.EINVAL, "the file exists and is not a socket")
        return cls(int(found[1]), bytes.fromhex(found[2].decode()), bytes.fromhex(found[3].decode()))


def connect_by_file(path: Path, timeout_s: float) -> socket.socket:
    """Connect to the daemon that wrote a file. Blocks. Raises ``OSError``."""
    file = PortFile.read(path)
    with contextlib.ExitStack() as undo:
        connection = undo.enter_context(socket.create_connection(("127.0.0.1", file.port), timeout_s))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        connection.sendall(file.of_client)
        answer = b""
        while len(answer) < SECRET_BYTES and (piece := connection.recv(SECRET_BYTES - len(answer))):
            answer += piece
        if not hmac.compare_digest(answer, file.of_daemon):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "another program has the daemon's port")
        undo.pop_all()
    return connection
