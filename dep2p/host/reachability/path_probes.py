"""Probes of the path to an address: its MTU, its source, and whether UDP passes."""

import socket
import sys
from typing import Final, Literal

import trio

from dep2p.base.seams import entropy
from dep2p.host.addresses import Address, parse_address, socket_family
from dep2p.protocols.addresses.dialable import AddressScope, address_scope
lazy from dep2p.protocols.netcheck.udp_probe import ID_BYTES, ask, is_answer

_IP_MTU: Final = 14
_IPV6_MTU: Final = 24
"""Options of Linux (ip(7), ipv6(7)) that Python does not name."""
_PORT_ANY: Final = 9
_IPV6_OUTSIDE: Final = "2001:db8::1"
"""A documentation address (RFC 3849), whose route is the route to the internet."""
_ASKS: Final = 3
"""Datagrams that are sent: each may be lost."""
_DATAGRAM_BYTES_MAX: Final = 2_048


def path_mtu(addr: str) -> int | None:
    """Return the size in bytes of the largest IP packet to an address that this machine knows of. It sends nothing.

    The kernel has it from the interface, the route and what routers on the path have said. None where it does not tell,
    and for a name or a relayed address.
    """
    address = _ip_address(addr)
    if address is None or sys.platform != "linux":
        return None
    level, option = (socket.IPPROTO_IPV6, _IPV6_MTU) if address.family == "ip6" else (socket.IPPROTO_IP, _IP_MTU)
    try:
        with socket.socket(socket_family(address), socket.SOCK_DGRAM) as probe:
            probe.connect((address.host, _PORT_ANY))
            return probe.getsockopt(level, option)
    except OSError:
        return None


def has_public_ipv6() -> bool:
    """Whether this machine has a public IPv6 address and a route to the internet for it. It sends nothing."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.connect((_IPV6_OUTSIDE, _PORT_ANY))
            host = str(probe.getsockname()[0])
    except OSError:
        return False
    return address_scope(f"/ip6/{host}/udp/{_PORT_ANY}") is AddressScope.PUBLIC


async def ask_udp(addr: str, *, timeout_s: float) -> Literal["answered", "closed", "silent"]:
    """Ask a QUIC server at a multiaddr for its versions, from a fresh port.

    "closed": its machine says that no socket has the port. "silent" also for an address that is none of QUIC by IP.
    """
    address = _ip_address(addr)
    if address is None or address.transport != "quic":
        return "silent"
    source_id = entropy.token_bytes(ID_BYTES)
    try:
        with trio.socket.socket(socket_family(address), socket.SOCK_DGRAM) as probe:
            await probe.connect((address.host, address.port))
            for _ in range(_ASKS):
                await probe.send(ask(source_id, entropy.token_bytes(ID_BYTES)))
                with trio.move_on_after(timeout_s / _ASKS):
                    while True:
                        if is_answer(await probe.recv(_DATAGRAM_BYTES_MAX), source_id):
                            return "answered"
    except OSError as error:  # else there is no route, or no free descriptor
        return "closed" if isinstance(error, ConnectionRefusedError) else "silent"
    return "silent"


def _ip_address(addr: str) -> Address | None:
    try:
        address = parse_address(addr)
    except ValueError:
        return None
    return None if address.family == "dns" or address.transport == "circuit" else address
