"""This machine's routes and subnets, as the system has them now. Nothing here sends a packet."""

import socket
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import Final

import ifaddr
from msgspec import Struct

from dep2p.protocols.addresses.dialable import AddressScope, address_scope, dial_target
from dep2p.protocols.netcheck.state import Uplink

_OUTSIDE: Final = ("192.0.2.1", "2001:db8::1")
"""Documentation addresses, whose routes are those to the internet."""
_PORT_ANY: Final = 9


def source_of(host: str) -> str | None:
    """Return the address from which this machine sends to an IP address; None without a route, and for a name."""
    with suppress(OSError):
        # For a str, Python would import its IDNA codec, in the middle of the first connection.
        family, kind, _, _, target = socket.getaddrinfo(
            host.encode(), _PORT_ANY, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )[0]
        with socket.socket(family, kind) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    return None


class OwnRoute(Struct, frozen=True):
    """The address from which this machine reached ``target`` at one time."""

    target: str
    source: str

    def source_now(self) -> str | None:
        """Return the address that it would use now; None while it has no route."""
        return source_of(self.target)


def route_to(addr: str) -> OwnRoute | None:
    """Return the route to a multiaddr, or to its relay; None if there is none.

    The route to the internet stands in for that of a name, and of an address behind a proxy or a NAT64 gateway.
    """
    target = dial_target(addr)
    is_literal = target is not None and addr.startswith(("/ip4/", "/ip6/"))
    for host in (target.host, *_OUTSIDE) if target is not None and is_literal else _OUTSIDE:
        if (source := source_of(host)) is not None:
            return OwnRoute(host, source)
    return None


def own_interfaces() -> list[IPv4Interface | IPv6Interface]:
    """Return this machine's addresses with their subnets, apart from loopback."""
    found: list[IPv4Interface | IPv6Interface] = []
    with suppress(OSError):
        for adapter in ifaddr.get_adapters():
            for ip in adapter.ips:
                with suppress(ValueError):
                    found.append(ip_interface(f"{ip.ip if isinstance(ip.ip, str) else ip.ip[0]}/{ip.network_prefix}"))
    return [each for each in found if not each.ip.is_loopback]


def uplink() -> Uplink:
    """Return how far this machine's routes lead."""
    scopes = {address_scope(f"/ip{each.version}/{each.ip}/tcp/{_PORT_ANY}") for each in own_interfaces()}
    if AddressScope.PUBLIC in scopes or any(map(source_of, _OUTSIDE)):
        return "internet"
    return "local" if AddressScope.PRIVATE in scopes else "none"
