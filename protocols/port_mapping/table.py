"""The mappings that a node wants of its router, those that it has, and when each is due. Pure."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dep2p.protocols.port_mapping.model import ExternalPort, GrantedMapping, InternalPort, PortMapping, is_public_host
from dep2p.types import Rng

LIFETIME_S: Final = 3_600
"""The lifetime that a node requests, so that the mappings of a killed node expire within an hour."""
LIFETIME_MAX_S: Final = 86_400.0
"""A longer lifetime counts as this, as RFC 6887 (section 15) advises."""
RENEW_MIN_S: Final = 10.0
"""The minimum time from a grant to its renewal, however short the lifetime is."""
LIFETIME_MIN_S: Final = 20.0
"""A shorter lifetime counts as this, or a router could make a node ask all the time."""
RETRY_MIN_S: Final = 30.0
RETRY_MAX_S: Final = 3_600.0
"""The limits of the backoff for an unmapped port; the delay doubles with each failure."""


def renew_after_s(lifetime_s: float, rng: Rng) -> float:
    """Return the seconds from a grant to its renewal: between a half and five eighths of the lifetime (RFC 6887,
    section 11.2.1), so that the nodes of a network do not ask at once after a power failure."""
    return max(RENEW_MIN_S, lifetime_s * (0.5 + rng.random() / 8))


@dataclass(slots=True)
class _Entry:
    port: InternalPort
    due_at_s: float
    wanted: ExternalPort
    granted: GrantedMapping | None = None
    expires_at_s: float = 0.0
    failures: int = 0
    error: str = ""


class MappingTable:
    """The mappings of one node. ``now_s`` may start anywhere.

    Example::

        table = MappingTable(random.SystemRandom())
        table.want([InternalPort("tcp", 4001)], now_s=0.0)
        for port in table.due(now_s=0.0):
            table.note_granted(port, GrantedMapping(ExternalPort("198.51.100.1", 4001), 3_600), now_s=0.1)
    """

    def __init__(self, rng: Rng) -> None:
        """``rng`` spreads the renewals."""
        self._rng = rng
        self._entries: dict[InternalPort, _Entry] = {}

    def want(self, ports: Sequence[InternalPort], now_s: float) -> list[tuple[InternalPort, ExternalPort]]:
        """Want mappings of these ports alone; return those that the router has and that are not wanted any more."""
        gone = [
            (entry.port, entry.granted.external)
            for entry in self._entries.values()
            if entry.port not in ports and entry.granted is not None
        ]
        self._entries = {
            port: self._entries.get(port) or _Entry(port, now_s, ExternalPort("", port.port)) for port in ports
        }
        return gone

    def due(self, now_s: float) -> list[InternalPort]:
        """Return the ports to ask the router for now."""
        return [entry.port for entry in self._entries.values() if entry.due_at_s <= now_s]

    def next_due_s(self) -> float:
        """Return when a port is due or a mapping ends next; infinity without ports."""
        times = [entry.due_at_s for entry in self._entries.values()]
        ends = [entry.expires_at_s for entry in self._entries.values() if entry.granted is not None]
        return min(times + ends, default=float("inf"))

    def wanted_external(self, port: InternalPort) -> ExternalPort:
        """Return the external address and port to ask for: the last one that the port had, or its own number."""
        entry = self._entries.get(port)
        return ExternalPort("", port.port) if entry is None else entry.wanted

    def note_granted(self, port: InternalPort, granted: GrantedMapping, now_s: float) -> bool:
        """Note that the router passes a port on; return whether that is news: the external port is another one."""
        entry = self._entries.get(port)
        if entry is None:
            return False
        is_news = entry.granted is None or entry.granted.external != granted.external
        lifetime_s = min(max(granted.lifetime_s, LIFETIME_MIN_S), LIFETIME_MAX_S)
        entry.granted, entry.wanted = granted, granted.external
        entry.expires_at_s = now_s + lifetime_s
        entry.due_at_s = now_s + renew_after_s(lifetime_s, self._rng)
        entry.failures, entry.error = 0, ""
        return is_news

    def note_failure(self, port: InternalPort, error: str, now_s: float, *, is_refusal: bool) -> None:
        """Note that the router did not map a port. A mapping that it has stands until its end, and is asked for again
        after half of the rest, unless the router refuses it: then it is gone."""
        entry = self._entries.get(port)
        if entry is None:
            return
        entry.error = error
        entry.failures += 1
        if is_refusal:
            entry.granted = None
        if entry.granted is not None:
            entry.due_at_s = now_s + max(RENEW_MIN_S, (entry.expires_at_s - now_s) / 2)
        else:
            doubled_s = RETRY_MIN_S * 2 ** min(entry.failures - 1, 20)
            entry.due_at_s = now_s + min(RETRY_MAX_S, doubled_s) * (1 + self._rng.random() / 8)

    def postpone(self, port: InternalPort, until_s: float) -> None:
        """Do not ask for a port before ``until_s``."""
        self._entries[port].due_at_s = until_s

    def note_external_host(self, host: str) -> list[InternalPort]:
        """Note the router's external address; return the ports whose mapping had another one. They are due."""
        changed: list[InternalPort] = []
        for entry in self._entries.values():
            if entry.granted is not None and entry.granted.external.host != host:
                entry.granted = GrantedMapping(
                    ExternalPort(host, entry.granted.external.port),
                    entry.granted.lifetime_s,
                    entry.granted.is_permanent,
                )
                entry.wanted = entry.granted.external
                changed.append(entry.port)
        self.ask_again(changed)
        return changed

    def ask_again(self, ports: Iterable[InternalPort] | None = None) -> None:
        """Make these ports, or all, due at once, for the router may have forgotten them."""
        for port in list(self._entries) if ports is None else ports:
            entry = self._entries.get(port)
            if entry is not None:
                entry.due_at_s = float("-inf")

    def expire(self, now_s: float) -> list[tuple[InternalPort, ExternalPort]]:
        """Drop the expired mappings; return them."""
        ended: list[tuple[InternalPort, ExternalPort]] = []
        for entry in self._entries.values():
            if entry.granted is not None and entry.expires_at_s <= now_s:
                ended.append((entry.port, entry.granted.external))
                entry.granted = None
        return ended

    def held(self) -> list[tuple[InternalPort, ExternalPort]]:
        """Return the mappings that the router has."""
        return [(entry.port, entry.granted.external) for entry in self._entries.values() if entry.granted is not None]

    def clear(self) -> None:
        """Forget all: the router is another one."""
        self._entries.clear()

    def external_addrs(self) -> tuple[str, ...]:
        """Return the multiaddrs, without the peer id, of the mappings with an address of the internet."""
        return tuple(
            port.multiaddr(external.host, external.port)
            for port, external in self.held()
            if is_public_host(external.host)
        )

    def ports(self, now_s: float) -> tuple[PortMapping, ...]:
        """Return the state of each port."""
        return tuple(_state(entry, now_s) for entry in self._entries.values())


def _state(entry: _Entry, now_s: float) -> PortMapping:
    port, granted = entry.port, entry.granted
    if granted is None:
        return PortMapping(port.transport, port.port, error=entry.error)
    host = granted.external.host
    return PortMapping(
        port.transport,
        port.port,
        addr=port.multiaddr(host, granted.external.port),
        is_public=is_public_host(host),
        lifetime_s=None if granted.is_permanent else max(0.0, entry.expires_at_s - now_s),
        error=entry.error,
    )
