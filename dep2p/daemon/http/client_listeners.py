"""The listeners of [nsq] and [mqtt], and what each demands of its clients."""

import contextlib
import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import trio

from dep2p.base.system.sockets import listen_tcp
from dep2p.config.validation import split_address
from dep2p.daemon.problems import Problem

_BACKLOG: Final = 4_096
"""After a restart, all devices reconnect at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerDemands:
    """The demands of a listener. They follow from its own address, never from a client's: a proxy on this machine makes
    every client look local."""

    tls: bool = False
    token: bool = False


NO_DEMANDS: Final = ListenerDemands()


@dataclass(frozen=True, slots=True)
class ClientListener:
    """A socket that listens."""

    socket: trio.SocketListener
    host: str
    port: int
    demands: ListenerDemands

    @property
    def address(self) -> str:
        """``HOST:PORT``."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_loopback(host: str) -> bool:
    """Whether a name or an address means this machine to every machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def hosts_of[Kind: str](section: str, wanted: Mapping[Kind, str]) -> dict[Kind, str]:
    """Return the host of each listener that is on. Raises ConfigError."""
    return {kind: split_address(text, f"[{section}] {kind}")[0] for kind, text in wanted.items() if text}


def open_client_listeners[Kind: str](section: str, wanted: Mapping[Kind, str], auth: str) -> dict[Kind, ClientListener]:
    """Open all listeners of a section, or none. Raises ConfigError, :class:`Problem` D3005."""
    found: dict[Kind, ClientListener] = {}
    with contextlib.ExitStack() as undo:
        for kind, text in wanted.items():
            if not text:
                continue
            host, port = split_address(text, f"[{section}] {kind}")
            try:
                opened = undo.enter_context(listen_tcp(host, port, _BACKLOG))
            except OSError as error:
                raise Problem(
                    "D3005", f"[{section}] {kind}: cannot listen on {text}: {error.strerror or error}"
                ) from None
            host, port = opened.getsockname()[:2]
            is_public = not is_loopback(host)
            demands = ListenerDemands(tls=is_public, token=is_public or auth == "always")
            found[kind] = ClientListener(
                trio.SocketListener(trio.socket.from_stdlib_socket(opened)), host, port, demands
            )
        undo.pop_all()
    return found
