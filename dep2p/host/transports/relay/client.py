"""The client of relays: reserves at some, is dialled through them, and dials through any."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio
from libp2p.io.abc import ReadWriteCloser
from libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    NO_RESERVATION,
    OK,
    PERMISSION_DENIED,
    RESERVATION_REFUSED,
    RESOURCE_LIMIT_EXCEEDED,
    HopMessage,
    StopMessage,
)
from msgspec import Struct
from multiaddr import Multiaddr

from dep2p.base.seams import entropy, time
from dep2p.errors import Dep2pError, ProtocolError, RequestTimeoutError
from dep2p.errors.outside_text import one_line
from dep2p.host.addresses import Address, parse_address
from dep2p.host.connections.upgrade import UpgradeError
from dep2p.host.counters import Counters
from dep2p.host.interface import RELAY_INTEREST, ByteStream, Connection, HostEvent, PeerDisconnected
from dep2p.host.transports.relay.circuit import RelayedTransport
from dep2p.host.transports.relay.messages import (
    HOP,
    LOAD,
    RESERVATION_S,
    STOP,
    RelayHost,
    direct_connection,
    limit_of,
    read_hop_status,
    read_stop,
    send_message,
)
from dep2p.protocols.addresses.dial_order import dial_order
from dep2p.protocols.addresses.dialable import AddressScope, address_scope, addrs_over, link_scope
from dep2p.protocols.netcheck.state import HeldReservation
from dep2p.protocols.relay.choice import RELAYS_MAX, RelayCandidate, choose_relays
from dep2p.protocols.relay.duties import is_ipv6
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId, peer_id_bytes

logger: logging.Logger = logging.getLogger("dep2p.host")

_RETRY = Backoff(0.25, 60.0)
"""The backoff after a relay refuses. It starts short: a relay has slots for members, but must verify them first."""
_LOOK_S = 60.0
"""The interval at which the client rechecks its connections when nothing triggers it."""
_RENEW_AT = 0.75
"""A reservation is renewed after this fraction of its lifetime."""
_LOAD_S = 300.0
"""Seconds after which a relay is asked for its load again, while there is a choice."""
_QUIET_FAILURES = 3
"""Failures in a row that are not worth a warning: the relay may not have verified this host yet."""
_ADDRS_MAX = 16
_ANNOUNCED_MAX = 4
"""Addresses of one relay that this host announces: a member record holds sixteen in all."""


class ReservationRefusedError(ProtocolError):
    """The relay answered, and grants no reservation."""


@dataclass(slots=True)
class _Reserved:
    """A reservation that this host holds at a relay."""

    addrs: list[str]
    expires_s: float


@dataclass(slots=True)
class _Relay:
    """A relay at which this host reserves, or tries to."""

    due_s: float = 0.0
    """The time of the next try."""
    failures: int = 0
    is_asking: bool = False
    reserved: _Reserved | None = None
    load: float = 0.0
    load_due_s: float = 0.0
    known_addrs: frozenset[str] = frozenset()
    """Its addresses at the last try: a new one is worth a new grant, which names it."""


class ReserveOptions(Struct, frozen=True, kw_only=True):
    """How a client reserves.

    ``public_members_only``: use only members that are connected over the internet, or on a leaf any member.
    ``on_change``: called when `RelayClient.addrs` has changed. ``is_leaf``: whether one reservation is enough.
    ``is_kept``: whether the host stays connected to a peer anyway, as a leaf does to its hub.
    """

    public_members_only: bool = False
    on_change: Callable[[], None] = lambda: None
    is_leaf: Callable[[], bool] = lambda: False
    is_kept: Callable[[PeerId], bool] = lambda _peer: False


class RelayClient:
    """Reserves at connected relays, is dialled through them, and dials through any relay.

    It reserves only at relays that this host has dialled once, or whose peer is a member of a realm of this host: a
    stranger that connects and calls itself a relay could otherwise take the places of all true ones. A relay with a
    reservation is kept connected, since others cannot reach this host when that connection is gone.
    """

    def __init__(
        self,
        host: RelayHost,
        counters: Counters,
        accept: Callable[[ReadWriteCloser, str, None], Awaitable[None]],
        protocols: Callable[[PeerId], tuple[str, ...]],
        *,
        reserves: bool,
        timeout_s: float,
        options: ReserveOptions | None = None,
    ) -> None:
        self._host = host
        self._counters = counters
        self._accept = accept
        self._protocols = protocols
        self._reserves = reserves
        self._timeout_s = timeout_s
        self._rng = entropy.rng()
        self._relays: dict[PeerId, _Relay] = {}
        """Connected relays, and those that this host keeps connected; the oldest first."""
        self._kept: dict[PeerId, None] = {}
        """Relays that this host keeps connected."""
        self._options = options or ReserveOptions()
        self._announced: dict[PeerId, _Reserved] = {}
        """The reservations in use. Others are not renewed, and admit circuits until they expire."""
        self._changed = trio.Event()
        self.is_removed: Callable[[PeerId], bool] = lambda _peer: False
        """Whether a realm has removed a peer. As a relay it would see who talks to this host, and could cut it off."""
        host.set_stream_handler(STOP, self._serve)
        host.subscribe(self._on_event)

    def set_reserves(self, reserves: bool) -> None:
        """Begin to keep reservations, or end it."""
        self._reserves = reserves
        self._wake()

    def values(self) -> dict[str, int]:
        """Return the count of relays with a reservation of this host, once it has met a relay."""
        return {"relay_reserved_held": len(self._announced)} if self._reserves and (self._relays or self._kept) else {}

    def reservations(self) -> tuple[HeldReservation, ...]:
        """Return the reservations by which this host can be dialled through relays."""
        return tuple(HeldReservation(peer, each.expires_s) for peer, each in self._announced.items())

    def addrs(self) -> list[str]:
        """Return the addresses at which this host can be dialled through its relays, without its own id."""
        return [text for reserved in self._announced.values() for text in reserved.addrs]

    def consider(self, peer: PeerId) -> None:
        """Look at a peer whose protocols, addresses or membership have changed: it may be a relay, or have been one."""
        relay = self._relays.get(peer)
        if relay is not None and relay.reserved is not None and not relay.known_addrs >= set(self._host.addrs(peer)):
            relay.due_s = 0.0
        if relay is not None or (self._reserves and HOP in self._protocols(peer)):
            self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _on_event(self, event: HostEvent) -> None:
        if not isinstance(event, PeerDisconnected) or event.connection.peer not in self._relays:
            return
        peer = event.connection.peer
        self._wake()
        if not event.last:
            self._relays[peer].due_s = 0.0  # a relay that has restarted has lost its reservations
            return
        del self._relays[peer]
        if peer in self._announced:
            self._counters.add("relay_reservation_lost")
            logger.info(
                "the reservation at the relay %s was lost with the connection (%s)", peer, one_line(event.reason)
            )

    async def run(self) -> None:
        """Keep reservations at the best connected relays, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._changed
                with trio.move_on_at(self._look(nursery)):
                    await changed.wait()

    def _look(self, nursery: trio.Nursery) -> float:
        """Start the requests that are due, announce the best reservations, and return the time of the next look."""
        for peer in [each for each in self._kept if self._is_avoided(each)]:
            del self._kept[peer]
            self._host.forget(peer, RELAY_INTEREST)
        now_s, usable = trio.current_time(), self._usable()
        relays = {peer: self._relays.setdefault(peer, _Relay()) for peer in usable}
        candidates = [self._candidate(usable[peer], relay) for peer, relay in relays.items()]
        self._announce(self._choose(each for each in candidates if relays[each.peer].reserved is not None))
        # A relay that refused is not a candidate until its next retry, so that it does not displace another one.
        ready = {peer for peer, relay in relays.items() if relay.reserved is not None or relay.due_s <= now_s}
        wanted = self._choose(each for each in candidates if each.peer in ready)
        for peer, relay in relays.items():
            if relay.is_asking:
                continue
            if len(relays) > RELAYS_MAX and relay.load_due_s <= now_s and LOAD in self._protocols(peer):
                relay.is_asking = True
                nursery.start_soon(self._ask_load, usable[peer], relay)
            elif (peer in wanted or peer in self._announced) and relay.due_s <= now_s:
                relay.is_asking = True
                nursery.start_soon(self._try, usable[peer], relay)
            elif relay.reserved is not None and relay.reserved.expires_s <= now_s and peer not in self._announced:
                relay.reserved = None
        return min([now_s + _LOOK_S, *(relay.due_s for relay in relays.values() if relay.due_s > now_s)])

    def _choose(self, candidates: Iterable[RelayCandidate]) -> list[PeerId]:
        if not self._options.is_leaf():
            return choose_relays(candidates)
        every = list(candidates)
        return choose_relays([each for each in every if self._options.is_kept(each.peer)] or every)[:1]

    def _usable(self) -> dict[PeerId, Connection]:
        """Return the relays at which this host may reserve, and one connection to each."""
        found: dict[PeerId, Connection] = {}
        for peer in dict.fromkeys(one.peer for one in self._host.connections()) if self._reserves else ():
            connection = direct_connection(self._host, peer) if HOP in self._protocols(peer) else None
            if connection is None or self._is_avoided(peer):
                continue
            if self._options.public_members_only:
                is_public = link_scope(connection.remote_addr) is AddressScope.PUBLIC
                is_usable = self._is_member(peer) and (is_public or self._options.is_leaf())
            else:
                is_usable = self._is_member(peer) or connection.direction == "outbound" or peer in self._kept
            if is_usable:
                found[peer] = connection
        return found

    def _is_avoided(self, peer: PeerId) -> bool:
        return self.is_removed(peer) and not self._is_member(peer)

    def _is_member(self, peer: PeerId) -> bool:
        return any(map(self._host.is_protected, self._host.connections(peer)))

    def _candidate(self, connection: Connection, relay: _Relay) -> RelayCandidate:
        peer = connection.peer
        direct = [text for text in self._host.addrs(peer) if "/p2p-circuit" not in text]
        return RelayCandidate(
            peer=peer,
            is_member=self._is_member(peer),
            has_ipv4=any(not is_ipv6(text) and address_scope(text) is AddressScope.PUBLIC for text in direct),
            rtt_s=connection.rtt_s,
            load=relay.load,
            is_in_use=peer in self._announced,
        )

    def _announce(self, peers: Sequence[PeerId]) -> None:
        before, known = self.addrs(), self._announced
        self._announced = {
            peer: relay.reserved for peer, relay in self._relays.items() if peer in peers and relay.reserved is not None
        }
        for peer in self._announced:
            if peer not in known:
                logger.info("others reach this node through the relay %s", peer)
                if not self._options.public_members_only:  # a realm keeps its members connected, and lets them go
                    self._keep(peer)
        if self.addrs() != before:
            self._options.on_change()

    async def _ask_load(self, connection: Connection, relay: _Relay) -> None:
        """A relay that does not answer counts as full."""
        answer = b""
        with trio.move_on_after(self._timeout_s), suppress(Dep2pError):
            stream = await connection.open_stream(LOAD, timeout_s=self._timeout_s)
            try:
                answer = await stream.read(1)
            finally:
                stream.reset()
        relay.load = min(1.0, answer[0] / 100) if answer else 1.0
        relay.load_due_s = trio.current_time() + (_LOAD_S if answer else _LOOK_S)
        relay.is_asking = False
        self._wake()

    async def _try(self, connection: Connection, relay: _Relay) -> None:
        peer = connection.peer
        relay.known_addrs = frozenset(self._host.addrs(peer))
        try:
            with trio.fail_after(self._timeout_s):
                await self._reserve(connection, relay)
        except (Dep2pError, trio.TooSlowError) as error:
            self._note_failure(peer, relay, error)
        else:
            relay.failures = 0
        finally:
            relay.is_asking = False
            self._wake()

    def _note_failure(self, peer: PeerId, relay: _Relay, error: Exception) -> None:
        self._counters.add("relay_reservation_failed")
        relay.failures += 1
        wait_s = _RETRY.jittered(relay.failures, self._rng)
        relay.due_s = trio.current_time() + wait_s
        if relay.reserved is not None and (
            isinstance(error, ReservationRefusedError) or relay.reserved.expires_s <= trio.current_time()
        ):
            relay.reserved = None
        text = str(error) or "it does not answer in time"
        log = logger.warning if relay.failures == _QUIET_FAILURES + 1 else logger.debug
        log("no reservation at the relay %s: %s; retrying in %.1f s", peer, text, wait_s)

    def _keep(self, peer: PeerId) -> None:
        """Keep a relay connected, in place of one that gives this host no reservation any more."""
        self._kept[peer] = None
        self._host.keep_connected(peer, RELAY_INTEREST)
        unused = [each for each in self._kept if each not in self._announced]
        for other in unused[: max(0, len(self._kept) - RELAYS_MAX)]:
            del self._kept[other]
            self._host.forget(other, RELAY_INTEREST)

    async def reserve(self, connection: Connection) -> None:
        """Reserve at a relay, or renew. Raises ProtocolError when it refuses, or what opening a stream raises."""
        await self._reserve(connection, self._relays.setdefault(connection.peer, _Relay()))

    async def _reserve(self, connection: Connection, relay: _Relay) -> None:
        answer = await ask_reservation(connection, timeout_s=self._timeout_s)
        if answer.status != OK:
            known = {
                RESERVATION_REFUSED: "it has no free slot for this node, or received too many requests",
                PERMISSION_DENIED: "it serves the members of its realms only",
            }
            raise ReservationRefusedError(f"it refuses: {known.get(answer.status, f'status {answer.status}')}")
        now_s = trio.current_time()
        lasts_s = max(60.0, min(float(RESERVATION_S), answer.reservation.expire - time.time()))
        relay.reserved = _Reserved(_relayed_addrs(connection, answer), now_s + lasts_s)
        relay.due_s = now_s + _RENEW_AT * lasts_s
        self._counters.add("relay_reserved")

    async def _serve(self, stream: ByteStream) -> None:
        relay = stream.connection
        known = self._relays.get(relay.peer)
        if known is None or known.reserved is None:
            self._counters.add("relay_inbound_refused_no_reservation")
            await send_message(stream, StopMessage(type=StopMessage.STATUS, status=PERMISSION_DENIED))
            await stream.close()
            return
        try:
            with trio.fail_after(self._timeout_s):
                ask = await read_stop(stream)
        except trio.TooSlowError:
            raise RequestTimeoutError("timed out waiting for a relay message") from None
        if ask.type != StopMessage.CONNECT:
            raise ProtocolError("the relay sent a message other than CONNECT")
        await send_message(stream, StopMessage(type=StopMessage.STATUS, status=OK))
        # The handshake through the relay, which follows, proves the peer's identity.
        transport = RelayedTransport(stream, limit_of(ask), self._counters)
        await self._accept(transport, f"{relay.remote_addr}/p2p/{relay.peer}/p2p-circuit", None)

    async def reach(self, address: Address) -> Connection:
        """Return a connection to the relay in the address. Raises UpgradeError."""
        if address.relay is None:
            raise UpgradeError("the address names no relay")
        if address.relay == self._host.peer_id:
            raise UpgradeError("this node is its relay, and waits for it to connect")
        base = address.text.removesuffix(f"/p2p/{address.relay}/p2p-circuit")
        try:
            relay = await self._host.dial(address.relay, [base])
        except Dep2pError as error:
            raise UpgradeError(f"the relay: {error}") from error
        return direct_connection(self._host, address.relay) or relay

    async def open_circuit(self, relay: Connection, peer: PeerId) -> RelayedTransport:
        """Return the transport to ``peer`` through a relay. Raises UpgradeError."""
        try:
            stream = await relay.open_stream(HOP, timeout_s=self._timeout_s)
        except Dep2pError as error:
            raise UpgradeError(f"the relay: {error}") from error
        done = False
        try:
            ask = HopMessage(type=HopMessage.CONNECT)
            ask.peer.id = peer_id_bytes(peer)
            await send_message(stream, ask)
            answer = await read_hop_status(stream)
            if answer.status != OK:
                known = {
                    NO_RESERVATION: "the peer has no reservation there",
                    RESOURCE_LIMIT_EXCEEDED: "it is at its limit",
                }
                raise UpgradeError(f"the relay refused: {known.get(answer.status, f'status {answer.status}')}")
            done = True
            return RelayedTransport(stream, limit_of(answer), self._counters)
        except Dep2pError as error:
            raise UpgradeError(f"the relay: {error}") from error
        finally:
            if not done:
                stream.reset()


async def ask_reservation(connection: Connection, *, timeout_s: float) -> HopMessage:
    """Ask a relay to grant or renew a reservation, and return its answer."""
    stream = await connection.open_stream(HOP, timeout_s=timeout_s)
    try:
        await send_message(stream, HopMessage(type=HopMessage.RESERVE))
        return await read_hop_status(stream)
    finally:
        stream.reset()


def _relayed_addrs(connection: Connection, answer: HopMessage) -> list[str]:
    """Return the relayed addresses of this host, from the relay's addresses in a grant."""
    named: dict[str, Address] = {}
    for raw in answer.reservation.addrs[:_ADDRS_MAX]:
        try:
            address = parse_address(str(Multiaddr(raw)))
        except (ValueError, TypeError, KeyError) as error:
            logger.debug("address of relay %s not used: %s", connection.peer, error)
            continue
        if address.transport != "circuit" and address.peer in (None, connection.peer):
            named[address.text] = address
    usable = dial_order(named[text] for text in addrs_over(named, link_scope(connection.remote_addr)))
    texts = [each.text for each in usable[:_ANNOUNCED_MAX]]
    if not texts and connection.direction == "outbound":
        # go names its public addresses only, and a relay behind a forwarded port may know none.
        texts = [connection.remote_addr]
    return [f"{text}/p2p/{connection.peer}/p2p-circuit" for text in texts]
