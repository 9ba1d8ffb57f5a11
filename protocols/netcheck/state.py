"""The knowledge of a host about its network at one moment, without asking any peer."""

from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from dep2p.protocols.port_mapping.model import PortMappingReport
from dep2p.protocols.reachability.model import ReachabilityReport
from dep2p.types import PeerId

Uplink = Literal["internet", "local", "none"]
"""Whether a machine has a route to the internet, only a local network, or no network at all."""


class HeldReservation(Struct, frozen=True):
    """A reservation that the host holds at a relay. ``until_s``: its end, by ``trio.current_time()``."""

    relay: PeerId
    until_s: float


class RelayService(Struct, frozen=True):
    """The work of the host as a relay. Bytes and refusals are counted since it started."""

    serves: bool
    audience: str
    reservations: int
    circuits: int
    carried_bytes: int
    refused: int
    is_local: bool = False
    """Whether it serves only because of leaves in its private network, which does not make it a better hub."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkState:
    """How others reach a host.

    ``observed``: public addresses at which peers see it, not tested. ``relay``: its setting. ``reservations``: those
    that it holds. ``service``: None when the settings let it relay for no peer. ``punches_…``: searches for direct
    paths since it started. ``has_ipv6``: its machine has a public IPv6 address and a route.
    ``uplink``: how far its machine's routes lead.
    """

    reachability: ReachabilityReport = field(default_factory=ReachabilityReport)
    observed: tuple[str, ...] = ()
    relay: str = "off"
    reservations: tuple[HeldReservation, ...] = ()
    service: RelayService | None = None
    punches_tried: int = 0
    punches_succeeded: int = 0
    has_ipv6: bool = False
    port_mapping: PortMappingReport = field(default_factory=lambda: PortMappingReport("port mapping is off"))
    uplink: Uplink = "internet"
