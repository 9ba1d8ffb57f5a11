"""Decides whether a dial goes through the configured proxy, directly, or both ways. Pure."""

from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import Final, Literal

from dep2p.base.text.host_port import split_host_port
from dep2p.protocols.addresses.dialable import AddressScope, address_scope, dial_target

DialRoute = Literal["direct", "proxy"]

_LOCAL_SUFFIXES: Final = (".local", ".lan", ".internal", ".home.arpa")


def dial_routes(addr: str, no_proxy: Sequence[str], *, has_fallback: bool) -> tuple[DialRoute, ...]:
    """Return the routes to a multiaddr in the order in which they are tried; none if the settings forbid the dial.

    ``has_fallback``: public addresses may also be dialed directly. Without it the proxy is the node's only way out, so
    it also gets the private addresses that do not answer directly, as with ``ssh -D``. A proxy carries TCP only.
    """
    target, scope = dial_target(addr), address_scope(addr)
    if target is None or scope in (None, AddressScope.LOOPBACK):
        return ("direct",)
    if any(_matches(entry, target.host, target.port) for entry in no_proxy):
        return ("direct",)
    proxy: tuple[DialRoute, ...] = ("proxy",) if addr.split("/")[3:4] == ["tcp"] else ()
    is_name = addr.startswith("/dns")
    if scope is AddressScope.PRIVATE or (is_name and ("." not in target.host or target.host.endswith(_LOCAL_SUFFIXES))):
        return ("direct",) if has_fallback else ("direct", *proxy)
    return (*proxy, "direct") if has_fallback else proxy


def _matches(entry: str, host: str, port: int) -> bool:
    """Whether an entry of NO_PROXY covers a host: ``*``, a domain, an IP address or a network, with optional port."""
    entry = entry.strip().lower()
    if entry.count(":") == 1 or "]:" in entry:
        entry, only_port = split_host_port(entry)
        if only_port != port:
            return False
    if entry == "*":
        return True
    try:
        ip = ip_address(host)
    except ValueError:
        domain = entry.removeprefix("*").strip(".")
        return host == domain or host.endswith(f".{domain}")
    try:
        return ip in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
