"""This host's side of one punch: the addresses that it names to the peer, and the sockets from which it dials."""

import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Protocol

import trio

from dep2p.host.addresses import Address
from dep2p.host.connections.upgrade import UpgradeError
from dep2p.host.hole_punching.dials import DirectTransports
from dep2p.host.interface import Connection, Direction
from dep2p.protocols.hole_punching.ports import kept_port, with_port
from dep2p.types import PeerId


class PunchTransports(DirectTransports, Protocol):
    """The transports of a host, as hole punching uses them."""

    def tcp_ports(self, family: str) -> Collection[int]:
        """Return the ports of the plain TCP listeners of ``ip4`` or ``ip6``."""
        ...

    async def connect_from(
        self, sock: trio.socket.SocketType, address: Address, peer: PeerId, direction: Direction
    ) -> Connection:
        """Dial from a bound socket, which it takes over. Raises as `connect_once` does."""
        ...


class OwnSide:
    """The `DirectTransports` of one punch. It marks the connections that come of it. Call `close` after the punch."""

    def __init__(self, transports: PunchTransports, addrs: Sequence[str]) -> None:
        """``addrs``: the multiaddrs at which others see this host's listeners."""
        self.addrs: list[str] = list(addrs)
        self._transports = transports
        self._spares: dict[str, trio.socket.SocketType | None] = {}
        """By address family; None once a dial has taken it."""

    def take_spare_ports(self) -> None:
        """Leave from a new TCP port in each address family in which the router keeps port numbers."""
        ports: dict[str, int] = {}
        for index, addr in enumerate(self.addrs):
            family = addr.split("/")[1]
            if not kept_port(addr, self._transports.tcp_ports(family)):
                continue
            with suppress(OSError):  # without a free descriptor or port, the listening one has to do
                if family not in ports:
                    spare = self._spares[family] = _bound(family)
                    ports[family] = int(spare.getsockname()[1])
                self.addrs[index] = with_port(addr, ports[family])

    def close(self) -> None:
        """Close the spare sockets that no dial has taken."""
        for spare in filter(None, self._spares.values()):
            spare.close()

    async def connect_once(self, address: Address, peer: PeerId) -> Connection:
        if self._has_spare_for(address):
            return _punched(await self._connect_spare(address, peer, "outbound"))
        return _punched(await self._transports.connect_once(address, peer))

    async def answer_once(self, address: Address, peer: PeerId) -> Connection:
        if self._has_spare_for(address):
            return _punched(await self._connect_spare(address, peer, "inbound"))
        return _punched(await self._transports.answer_once(address, peer))

    async def send_random(self, address: Address, size_bytes: int) -> bool:
        return await self._transports.send_random(address, size_bytes)

    def _has_spare_for(self, address: Address) -> bool:
        return address.transport == "tcp" and address.family in self._spares

    async def _connect_spare(self, address: Address, peer: PeerId, direction: Direction) -> Connection:
        spare, self._spares[address.family] = self._spares[address.family], None
        if spare is None:
            raise UpgradeError("the spare port of this punch is in use for another dial")
        return await self._transports.connect_from(spare, address, peer, direction)


def _punched(connection: Connection) -> Connection:
    connection.is_punched = True
    return connection


def _bound(family: str) -> trio.socket.SocketType:
    sock = socket.socket(socket.AF_INET6 if family == "ip6" else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.bind(("", 0))
    except OSError:
        sock.close()
        raise
    return trio.socket.from_stdlib_socket(sock)
