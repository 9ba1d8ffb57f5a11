"""The address of a daemon."""

import socket
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import Struct

if TYPE_CHECKING:
    from dep2p.client.tls import TlsTrust

CONNECT_TIMEOUT_S: Final = 5.0
BACKLOG_PAUSE_S: Final = 0.05
"""Seconds between two tries at a Unix socket whose backlog is full."""


class DaemonAddress(Struct, frozen=True):
    """A Unix socket, or host and port."""

    socket: Path | None
    host: str = ""
    port: int = 0
    tls: "TlsTrust | None" = None
    """For a control API over TLS: by what its certificate is known."""

    @property
    def host_header(self) -> str:
        """The daemon's name in a request; a fixed one for a Unix socket."""
        if self.socket is not None:
            return "dep2p"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def unix_family() -> int:
    """Return the family of Unix sockets. Raises OSError on a system without them."""
    family: int | None = getattr(socket, "AF_UNIX", None)
    if family is None:
        raise OSError("this system has no Unix sockets: give the daemon's TCP address, or a context")
    return family
