"""mDNS on the local network by https://github.com/libp2p/specs/blob/master/discovery/mdns.md, with zeroconf."""

import logging
import socket
from collections.abc import Callable, Iterable
from functools import partial

import trio
from cachetools import FIFOCache

from dep2p.base.seams import entropy, threads
from dep2p.host.interface import HostEvent, NetworkChanged

from zeroconf import DNSText  # type: ignore[attr-defined]  # pyright: ignore[reportPrivateImportUsage]  # isort: skip
from zeroconf import ServiceInfo, ServiceListener, Zeroconf, current_time_millis

from dep2p.host.addresses import parse_address
from dep2p.host.discovery.interface import Emit, HostView
from dep2p.protocols.addresses.dialable import addrs_for_others
from dep2p.protocols.discovery.mdns_text import ADDR_BYTES_MAX, decode_text, encode_text
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.host")

SERVICE = "_p2p._udp.local."
_ADDRS_MAX = 16
_FOUND_QUEUE_MAX = 256
_QUERY_TIMEOUT_MS = 3_000
_REFRESH_S = 5.0
_RESTART_S = 1.0
"""Changes of the network within this many seconds cause one restart."""
_REPEAT_S = 1_200.0
"""Seconds between two reports of a service that is there: names and addresses that no source repeats expire."""
_SERVICES_MAX = 1_024
"""The most services whose reports are repeated. The oldest is evicted first."""


class MdnsDiscovery:
    """Announces this host on the local network and finds others. zeroconf runs in threads of its own."""

    name = "mdns"

    async def run(self, host: HostView, emit: Emit) -> None:
        # zeroconf binds a socket to each address that the machine has at its start, and asks ever more rarely. So each
        # change of the network, and each waking, gets a new one.
        scope = trio.CancelScope()

        def on_event(event: HostEvent) -> None:
            if isinstance(event, NetworkChanged):
                scope.deadline = min(scope.deadline, trio.current_time() + _RESTART_S)

        unsubscribe = host.subscribe(on_event)
        try:
            while True:
                with trio.CancelScope() as scope:
                    await self._run_on_this_network(host, emit)
        finally:
            unsubscribe()

    async def _run_on_this_network(self, host: HostView, emit: Emit) -> None:
        found, incoming = trio.open_memory_channel[tuple[str, list[str]]](_FOUND_QUEUE_MAX)
        token = trio.lowlevel.current_trio_token()
        zeroconf = await threads.run_sync(Zeroconf)
        try:
            listener = _Listener(token, found)
            await threads.run_sync(zeroconf.add_service_listener, SERVICE, listener)  # `close` ends its thread
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce, zeroconf, host)
                services = MdnsServices(partial(_report, host, emit))
                nursery.start_soon(services.repeat)
                async for name, texts in incoming:
                    services.heard(name, texts)
        finally:
            with trio.CancelScope(shield=True):
                await threads.run_sync(zeroconf.close)

    async def _announce(self, zeroconf: Zeroconf, host: HostView) -> None:
        """Keep the announced addresses equal to those that the host listens on."""
        name = entropy.token_hex(16)
        announced: list[str] = []
        info: ServiceInfo | None = None
        while True:
            addrs = announced_addrs(host.listen_addrs())
            if addrs != announced:
                fresh = _service_info(name, addrs)
                change = zeroconf.register_service if info is None else zeroconf.update_service
                await threads.run_sync(change, fresh)
                announced, info = addrs, fresh
            await trio.sleep(_REFRESH_S)


def _report(host: HostView, emit: Emit, texts: list[str]) -> None:
    for peer, addrs in _by_peer(texts).items():
        if peer != host.peer_id:
            emit(peer, addrs)


class MdnsServices:
    """Reports each discovered service periodically until it disappears, because zeroconf reports it only once."""

    def __init__(self, report: Callable[[list[str]], None]) -> None:
        self._report = report
        self._services = FIFOCache[str, list[str]](_SERVICES_MAX)

    def heard(self, name: str, texts: list[str]) -> None:
        """Report a service with its addresses, which is new or changed; without any it is gone."""
        self._services.pop(name, None)
        if texts:
            self._services[name] = texts
            self._report(texts)

    async def repeat(self) -> None:
        while True:
            await trio.sleep(_REPEAT_S)
            for texts in list(self._services.values()):
                self._report(texts)


class _Listener(ServiceListener):
    """Called in zeroconf's thread."""

    def __init__(self, token: trio.lowlevel.TrioToken, found: trio.MemorySendChannel[tuple[str, list[str]]]) -> None:
        self._token = token
        self._found = found

    def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        if not _cached_addrs(zc, name):
            zc.get_service_info(type_, name, timeout=_QUERY_TIMEOUT_MS)  # asks for the records, which fill the cache
        if texts := _cached_addrs(zc, name):
            self._pass_on(name, texts)

    def _pass_on(self, name: str, texts: list[str]) -> None:
        try:
            self._token.run_sync_soon(self._report, name, texts)
        except trio.RunFinishedError:
            logger.debug("mDNS heard of %r after the end", name)

    def _report(self, name: str, texts: list[str]) -> None:
        try:
            self._found.send_nowait((name, texts))
        except trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError:
            logger.debug("an mDNS answer is dropped: too many at a time")

    def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        self.add_service(zc, type_, name)

    def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Its addresses are not repeated, and expire."""
        self._pass_on(name, [])


def _cached_addrs(zeroconf: Zeroconf, name: str) -> list[str]:
    """Return the addresses in all TXT records of a service; `ServiceInfo` keeps one record, and needs an A record."""
    now_ms = current_time_millis()
    records = [
        each
        for each in zeroconf.cache.entries_with_name(name)
        if isinstance(each, DNSText) and not each.is_expired(now_ms) and each.ttl > 1  # 1: replaced, about to expire
    ]
    return list(dict.fromkeys(text for each in records for text in decode_text(each.text)))[:_ADDRS_MAX]


def announced_addrs(listened: Iterable[str]) -> list[str]:
    """Return the direct IP addresses among those that the host listens on. TCP comes first: all readers speak it."""
    suitable = [
        address
        for address in map(parse_address, addrs_for_others(listened))
        if address.transport != "circuit" and address.family != "dns" and len(address.with_peer) <= ADDR_BYTES_MAX
    ]
    return [each.with_peer for each in sorted(suitable, key=lambda each: each.transport != "tcp")][:_ADDRS_MAX]


def _service_info(name: str, addrs: list[str]) -> ServiceInfo:
    ips = dict.fromkeys((parse_address(text).family, parse_address(text).host) for text in addrs)
    ports = [parse_address(text).port for text in addrs] or [4001]
    return ServiceInfo(
        type_=SERVICE,
        name=f"{name}.{SERVICE}",
        port=ports[0],
        properties=encode_text(addrs),
        server=f"{name}.local.",
        addresses=[socket.inet_pton(socket.AF_INET if kind == "ip4" else socket.AF_INET6, ip) for kind, ip in ips],
    )


def _by_peer(texts: Iterable[str]) -> dict[PeerId, list[str]]:
    found: dict[PeerId, list[str]] = {}
    for text in texts:
        try:
            address = parse_address(text)
        except ValueError as error:
            logger.debug("address heard by mDNS not used: %s", error)
            continue
        if address.peer is not None and address.transport != "circuit":
            found.setdefault(address.peer, []).append(address.text)
    return found
