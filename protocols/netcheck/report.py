"""The network of a node in the control API: how others reach it, and what `dep2p netcheck` finds. Pure."""

from typing import Literal

from msgspec import Struct

from dep2p.types import PeerId, RealmId

PathKind = Literal["direct", "relayed", "none"]
"""Whether a member is reached by a direct connection, through a relay, or not."""
UdpVerdict = Literal["passes", "blocked", "unknown"]
LargeVerdict = Literal["pass", "lost", "unknown"]


class TransportSummary(Struct, frozen=True, kw_only=True):
    """How a node is reached over one transport that it listens on."""

    transport: str
    """``tcp``, ``ws`` or ``quic``."""
    reachability: str
    """``public``, ``private`` or ``unknown``."""
    nat: str
    """``none``, ``endpoint-independent`` ("cone"), ``endpoint-dependent`` ("symmetric") or ``unknown``."""


class RelayInUse(Struct, frozen=True, kw_only=True):
    """A relay that holds a reservation of this node."""

    peer: PeerId
    rtt_ms: float | None
    """The round trip to it; null before it was measured."""
    until_s: float
    """The end of the reservation, in Unix seconds; it is renewed before."""


class RelayServing(Struct, frozen=True, kw_only=True):
    """The work of this node as a relay."""

    serves: bool
    """Whether it relays now."""
    audience: str
    """``members`` of its realms, or ``all``."""
    reservations: int = 0
    circuits: int = 0
    carried_bytes: int = 0
    """Since the node started."""
    refused: int = 0
    """Reservations and circuits, since the node started."""


class HolePunches(Struct, frozen=True, kw_only=True):
    """Searches for direct paths beside relayed connections, since the node started."""

    tried: int = 0
    succeeded: int = 0


class MappedPort(Struct, frozen=True, kw_only=True):
    """A port of this node that its router was asked to forward."""

    transport: str
    """``tcp`` or ``udp``."""
    port: int
    addr: str = ""
    """The multiaddr outside; empty while the router does not forward the port."""
    public: bool = False
    """False for an address that another router translates again."""
    error: str = ""
    """Why the last try failed."""


class PortMappingSummary(Struct, frozen=True, kw_only=True):
    """The ports that this node's router forwards because it was asked to (UPnP, NAT-PMP, PCP)."""

    state: str = ""
    """One sentence."""
    gateway: str = ""
    """The router's address inside."""
    protocol: str = ""
    """The one that the router speaks: ``pcp``, ``nat-pmp`` or ``upnp``."""
    ports: tuple[MappedPort, ...] = ()


class NetworkSummary(Struct, frozen=True, kw_only=True):
    """How others reach the node."""

    reachability: str = "unknown"
    """``public``, ``private`` or ``unknown``."""
    transports: tuple[TransportSummary, ...] = ()
    verified: tuple[str, ...] = ()
    """The public addresses at which members have reached the node in a test."""
    observed: tuple[str, ...] = ()
    """The public addresses at which peers see it; not tested."""
    tested_at_s: float | None = None
    """Unix time in seconds of the last conclusive test."""
    relay: str = "off"
    """The setting ``[node] relay``."""
    relays: tuple[RelayInUse, ...] = ()
    serving: RelayServing | None = None
    """Null when the settings do not let the node relay for any peer."""
    hole_punches: HolePunches = HolePunches()
    port_mapping: PortMappingSummary = PortMappingSummary()


class MemberLink(Struct, frozen=True, kw_only=True):
    """A member's report of its connection to another one."""

    peer: PeerId
    path: PathKind
    relay: PeerId | None = None


class MemberWords(Struct, frozen=True, kw_only=True):
    """A member's own report of its network."""

    reachability: str
    transports: tuple[TransportSummary, ...]
    serves_as_relay: bool
    links: tuple[MemberLink, ...]
    """Members of the realm that it is connected to, at most 64."""


class MemberPath(Struct, frozen=True, kw_only=True):
    """How this node reaches one member."""

    peer: PeerId
    state: str
    """``up`` or ``down``, as `dep2p realm members` has it."""
    path: PathKind
    transport: str = ""
    """``tcp``, ``ws`` or ``quic``; for a relayed connection, the transport to the relay."""
    addr: str = ""
    relay: PeerId | None = None
    rtt_ms: float | None = None
    mtu_bytes: int | None = None
    """The largest IP packet for the path that this machine knows; null over a relay."""
    large: LargeVerdict = "unknown"
    """Whether a message that needs several full packets was answered, after a small one was."""
    clock_ahead_ms: float | None = None
    """How far the member's clock is ahead of this machine's."""
    clock_error_ms: float | None = None
    """The most by which that can be wrong: half of the round trip."""
    announces: tuple[str, ...] = ()
    """The addresses in its member record."""
    error: str = ""
    """Why it is not reached, or what failed while it was asked."""
    words: MemberWords | None = None
    """Null when the member gave none."""
    is_refused: bool = False
    """Whether it is not reached because one side does not admit the other, and not because of the network."""


class RealmPaths(Struct, frozen=True, kw_only=True):
    """The members of one realm."""

    realm: str
    realm_id: RealmId
    members: tuple[MemberPath, ...]
    problems: tuple[str, ...] = ()
    """Those of `dep2p status`: for example why the peers of the invite are not reached."""
    left_out: int = 0
    """Further members, which were not asked."""
    failed_addrs: tuple[str, ...] = ()
    """The addresses of the peers that the invite or ``bootstrap`` names, if dialing them has failed."""


class ClockReading(Struct, frozen=True, kw_only=True):
    """This machine's clock beside those of members."""

    members: int
    """Members whose clocks were read."""
    ahead_ms: float | None = None
    """How far this machine's clock is ahead of their median; below 0 it is behind. Null without any."""
    error_ms: float | None = None


class NetworkAdvice(Struct, frozen=True, kw_only=True):
    """A conclusion from a check of the network, and what to do."""

    kind: str
    """A short name, such as ``no_relay`` or ``clock``: docs/reference/netcheck.md has them all."""
    level: Literal["ok", "warn"]
    text: str
    todo: str = ""


class NetworkReport(Struct, frozen=True, kw_only=True):
    """POST /v1/netcheck: the network of this node, seen together with the members of its realms."""

    peer_id: PeerId
    listen: tuple[str, ...]
    network: NetworkSummary
    ipv6: bool
    """Whether this machine has a public IPv6 address and a route."""
    udp: UdpVerdict
    """Whether UDP reaches members that answer QUIC at an address where TCP reaches them."""
    realms: tuple[RealmPaths, ...]
    clock: ClockReading
    advice: tuple[NetworkAdvice, ...]
    took_s: float
