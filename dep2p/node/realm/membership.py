"""This node's membership of one realm: it builds the parts that keep it, runs them, and answers for them.

A *realm* is a group of nodes that share a secret. Each member signs a *record* with its addresses and its *statement*:
its fields, services, groups and announced names. The `MemberTable` holds these records, and knows who is up. It does no
I/O, and `Membership` is its shell. Whatever happens becomes an event for the table (`_feed`), and the effects that the
table returns go to the part that can carry them out (`_perform`). `_tick` serves the table's deadlines.

The parts are, in the order in which a new connection meets them:

- `MemberDialer` dials a member when `connect` finds no connection.
- `HandshakeScheduler` decides when to try a handshake, in which `Handshakes` proves the secret.
- `AdmissionService` checks the peer against the *ledger*, the realm's signed list of members, if it has one.
- `VerifiedConnections` then counts the connection as *verified*. Other features use only such connections.
- `MemberLinks` exchanges records on it. A *link* here is one stream for that.

`Topology` chooses the *hubs*, the members that this node stays connected to; a *leaf* keeps only the records that it
needs, and asks its hub for others. `MemberFiles` stores the table, and `MembershipProblems` words what is wrong.

A membership is used once, and goes through these states:

- *New*: `run` has not been called. The statement can already be set.
- *Loading*: `run` reads the members of the last run, and then sets `is_loaded`.
- *Running*: it takes part in handshakes. `_nursery` is set from loading until the end.
- *Leaving* (`_is_leaving`): `leave` tells the members, and `connect` is refused. A cancelled `run` skips this state, so
  the members expect this node back, and its files stay.
- *Ended* (`_ended`): no connection is verified, and the host hides the realm's protocols.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.base.seams import entropy, time
from dep2p.calls.credentials import Realm
from dep2p.control.losses import ACCEPTED_MESSAGES, DataLoss
from dep2p.errors import (
    Dep2pError,
    NotInRealmError,
    PeerNotFoundError,
    RequestTimeoutError,
)
from dep2p.errors.own_removal import not_member
from dep2p.host.interface import (
    Connection,
    ConnectionPreferred,
    Host,
    HostEvent,
    ListenAddrsChanged,
    NetworkChanged,
    PeerConnected,
    PeerDisconnected,
    PeerDiscovered,
    is_tunnelled,
)
from dep2p.identity import Identity
from dep2p.node.realm.handshake_responder import FEATURES, RealmResponder
from dep2p.node.realm.handshake_scheduler import HandshakeScheduler
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.idle_connections import ASKED_FOR_S, IdleConnections
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.ledger.file import ledger_path
from dep2p.node.realm.ledger.governance import Governance
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.node.realm.ledger.standing import LedgerStanding
from dep2p.node.realm.ledger.witness_search import WitnessSearch
from dep2p.node.realm.member_dialer import DialParts, MemberDialer
from dep2p.node.realm.member_files import MemberFiles
from dep2p.node.realm.member_links import MemberLinks
from dep2p.node.realm.membership_problems import MembershipProblems, ProblemSources, RealmProblem
from dep2p.node.realm.subscribers import RealmSubscribers
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS, SEED_TURN_S, Topology
from dep2p.node.realm.tunnels import Tunnels
from dep2p.node.realm.verified_connections import ConnectionUsers, VerifiedConnections
from dep2p.protocols.addresses.dialable import addrs_for_others, dial_target, link_scope
from dep2p.protocols.realm.announcements import with_announcements
from dep2p.protocols.realm.anti_entropy import SendFrames
from dep2p.protocols.realm.clone_watch import CloneWatch
from dep2p.protocols.realm.handshake import PeerOffer
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.witnesses import WitnessRule
from dep2p.protocols.realm.lookups import ANSWER_MAX, UP_QUERY
from dep2p.protocols.realm.marks import HANDSHAKE_MARKS, INTERMITTENT_MARK, LEAF_MARK
from dep2p.protocols.realm.member_record import TRANSIENT_FEATURE
from dep2p.protocols.realm.member_table import MemberTable, RealmMember
from dep2p.protocols.realm.messages import MembersMessage, encode_records, members_protocol
from dep2p.protocols.realm.offer_index import OfferIndex
from dep2p.protocols.realm.own_record import OwnRecord
from dep2p.protocols.realm.record_store import RecordStore
from dep2p.protocols.realm.statement import MemberStatement, ServiceOffer, TopicGroup
from dep2p.protocols.realm.table_events import (
    AddrsChanged,
    BookLoaded,
    CertificateWanted,
    ClockObserved,
    CloneNoticed,
    CloseLink,
    ForgetRequested,
    LeaveRequested,
    LinkClosed,
    LinkOpened,
    MemberChanged,
    MembershipEnded,
    MessageReceived,
    NeighbourChanged,
    ProbePeer,
    QueryAnswered,
    RecordsLoaded,
    ReleasePeer,
    RetainPeer,
    RosterChanged,
    SearchRequested,
    StatementChanged,
    TableEffect,
    TableEvent,
)
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.rights.sealing import SealedNames, Sealer
from dep2p.protocols.wire.levels import OLDEST_WIRE_LEVEL, WIRE_LEVEL
from dep2p.types import PeerId, RealmId, Rng, parse_peer_id

TICK_S: Final = 15.0
"""How often the wall clock and the listen addresses are checked."""
LEAVE_TIMEOUT_S: Final = 2.0
INTRODUCERS_MAX: Final = 128
"""The most peers that `introduce` remembers."""
_LOAD_BATCH: Final = 32

_logger = logging.getLogger("dep2p.realm")


class MembershipOptions(Struct, frozen=True, kw_only=True):
    """Options of a membership.

    ``records_path``: where the member table is kept between runs, with the ledger beside it; None for nowhere.
    ``rng`` makes the nonces and keys: give one only to tests, None is the system's.
    ``features``: what this node offers in handshakes. ``responder``: answers the
    handshakes of all realms of the host, so its memberships share one; None makes one for this membership alone.
    ``is_transient``: the identity ends with this process, so members need not wait for its return.
    ``is_intermittent``: the node comes and goes. ``idle``: shared like ``responder``.
    """

    records_path: Path | None = None
    rng: Rng | None = None
    wall_clock_s: Callable[[], float] = time.time
    features: Sequence[str] = FEATURES
    responder: RealmResponder | None = None
    sealed: SealedNames | None = None
    is_transient: bool = False
    is_intermittent: bool = False
    idle: IdleConnections | None = None
    on_loss: Callable[[DataLoss], object] = lambda _loss: None
    resolve: Callable[[str], PeerId] = PeerId
    """See `MemberRights.resolve`."""


class Membership(LedgerStanding):
    """This node's membership of one realm; implements ``RealmGate``. One use: run it once."""

    def __init__(
        self, realm: Realm, host: Host, identity: Identity, limits: Limits, options: MembershipOptions | None = None
    ) -> None:
        options = options or MembershipOptions()
        features = (*options.features, LEAF_MARK) if realm.is_leaf else options.features
        self.realm = realm
        self.has_transient_identity: bool = options.is_transient
        self.is_intermittent: bool = options.is_intermittent
        self._host = host
        self._limits = limits
        self._on_loss = options.on_loss
        self._wall_clock_s = options.wall_clock_s
        rng = entropy.rng() if options.rng is None else options.rng
        self._counts: Counter[str] = Counter()
        in_record = tuple(each for each in features if each not in HANDSHAKE_MARKS)
        in_record = (*in_record, TRANSIENT_FEATURE) if options.is_transient else in_record
        in_record = (*in_record, INTERMITTENT_MARK) if options.is_intermittent else in_record
        self._table = MemberTable(
            OwnRecord(identity.peer_id, realm.keys, identity.sign, features=in_record, clones=CloneWatch(rng)),
            RecordStore(identity.peer_id, realm.keys, records_max=limits.members_per_realm_max),
            members_max=limits.members_per_realm_max,
            rng=rng,
        )
        self.is_loaded: bool = False
        """Whether the members of the last run are known again."""
        self.on_loaded: Callable[[], None] = lambda: None
        """Called then, before this node answers handshakes. The realm's services start earlier, and may dial."""
        self._files = MemberFiles(
            options.records_path, self._table, self._counts, records_max=limits.members_per_realm_max
        )
        self._responder = options.responder or RealmResponder(
            host, identity.peer_id, limits, rng=rng, features=features
        )
        rule = WitnessRule.of_settings(limits.realm_witnesses_min, limits.realm_witnesses_timeout_s)
        super().__init__(RealmAdmission(identity, realm.keys, realm.charter_id, rng, rule), realm, identity.peer_id)
        path = None if options.records_path is None else ledger_path(options.records_path)
        self.admission: AdmissionService = AdmissionService(
            self._core, realm, host, limits, self, path=path, wall_clock_s=self._wall_clock_s
        )
        self.governance: Governance = Governance(realm, host, self.admission, self._table)
        self._handshakes = Handshakes(
            realm.keys,
            limits,
            responder=self._responder,
            features=features,
            rng=rng,
            counts=self._counts,
            admission=self.admission,
        )
        self.topology: Topology = Topology(realm.realm_id, host, self._table, self._handshakes, self._feed)
        self._tunnels = Tunnels(host, self._table, self._handshakes, limits, self.topology)
        self._idle = options.idle or IdleConnections(host)
        self._links = MemberLinks(realm.realm_id, limits, self._counts, self)
        self._handshake_scheduler = HandshakeScheduler(self, self._handshakes, identity.peer_id, self._counts, rng=rng)
        self._verified = self._handshakes.verified
        users = ConnectionUsers(self.topology, self._tunnels, self._links, self._idle, self._feed)
        self._connections = VerifiedConnections(host, self._handshakes, users, self._counts)
        self._dialer = MemberDialer(realm, self._dial_parts(), limits, self._counts)
        self._problems = MembershipProblems(realm, self._problem_sources())
        self._nursery: trio.Nursery | None = None
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._is_leaving = False
        self._has_left = False
        self._wake = Flag(trio.Event)
        self._armed_at = 0.0
        """When `_tick` runs next, unless `_wake` is set earlier."""
        self._addrs = AddrsChanged(())
        self._roster_fed: tuple[object, ...] = ()
        self.roster_version: int = 0
        """Rises with each change of members, rights or keys, except when members have only joined."""
        self._retained: dict[PeerId, None] = {}
        """The peers to which the table has asked the host to stay connected."""
        self._introducers = self.topology.introducers
        self._announcing: dict[str, Sequence[str]] = {}
        self._on_member: RealmSubscribers[MemberEvent] = RealmSubscribers(self._counts)
        self._on_rights: RealmSubscribers[None] = RealmSubscribers(self._counts)
        self.rights: MemberRights = MemberRights(identity.peer_id, self, options.resolve)
        self.subscribe_rights(self.rights.changed)
        self.sealer: Sealer = Sealer(options.sealed or SealedNames(), self, rng)
        self.rights.subscribe(self.sealer.keys_changed)
        host.restrict(self._protocols_part, self)
        self._unwatch_addrs = host.watch_member_addrs(self._announced_addrs)

    def _dial_parts(self) -> DialParts:
        return DialParts(
            host=self._host,
            table=self._table,
            topology=self.topology,
            tunnels=self._tunnels,
            handshakes=self._handshakes,
            admission=self.admission,
            is_removed=self.is_removed,
            existing=self.verified_connection,
            look_up=self.look_up,
        )

    def _problem_sources(self) -> ProblemSources:
        return ProblemSources(
            host=self._host,
            table=self._table,
            topology=self.topology,
            handshakes=self._handshakes,
            scheduler=self._handshake_scheduler,
            files=self._files,
            admission=self.admission,
            ledger_core=self._core,
            standing=self,
        )

    def _announced_addrs(self, peer: PeerId) -> Sequence[str]:
        member = self._table.member(peer)
        return () if member is None or member.state == "left" else member.addrs

    # RealmGate

    @property
    def _is_running(self) -> bool:
        return self._nursery is not None and not self._is_leaving

    @property
    def realm_id(self) -> RealmId:
        """The realm's public id."""
        return self.realm.realm_id

    @property
    def _protocols_part(self) -> str:
        """The part of a protocol's id that is in those of this realm and in no other."""
        return f"/{self.realm_id}/"

    def is_open(self, connection: Connection) -> bool:
        """For the host: whether this realm's protocols show on the connection."""
        return self._connections.shows_protocols(connection)

    def is_verified(self, connection: Connection) -> bool:
        """Whether the peer has proved itself on this connection and is still a member. One dict lookup.

        This node needs no proof from itself.
        """
        return connection.id in self._verified or (connection is self._host.loopback and self._is_running)

    def features(self, connection: Connection) -> frozenset[str]:
        """Return the features that the peer offered in its handshake; empty when not verified."""
        entry = self._verified.get(connection.id)
        return frozenset() if entry is None else entry.features

    def level(self, connection: Connection) -> int:
        """Return the wire level that the peer offered in its handshake; the oldest when not verified."""
        if (entry := self._verified.get(connection.id)) is not None:
            return entry.level
        return WIRE_LEVEL if connection is self._host.loopback else OLDEST_WIRE_LEVEL

    def verified_connection(self, peer: PeerId) -> Connection | None:
        """The live verified connection to the peer that is to be used: the newest, unless an older one is preferred.

        For this node's own id: its connection to itself.
        """
        if peer == self._host.peer_id:
            return self._host.loopback if self._is_running else None
        return self._handshakes.connection(peer)

    @property
    def dial_timeout_s(self) -> float:
        """The limit for a dial, with more time if this node is behind a slow link."""
        return self.topology.timeout_s(self._limits.dial_timeout_s, CONNECT_ROUND_TRIPS)

    async def connect(self, peer: PeerId, addrs: Sequence[str] = (), *, timeout_s: float | None = None) -> Connection:
        """A verified connection: an existing one, or by dialing and the handshake.

        ``timeout_s`` bounds both; by default the limits for dialing and for handshakes, more on a slow link. Raises
        PeerNotFoundError, NotMemberError (also for a peer that is not in the realm at all), RequestTimeoutError, or
        NotInRealmError when this membership does not run.
        """
        if not self._is_running:
            raise NotInRealmError(f"this node is not in the realm {self.realm.name!r}")
        if self.is_removed(peer):
            raise not_member(f"{peer} was removed from the realm {self.realm.name!r}", is_removal=True)
        usual_s = self._limits.dial_timeout_s + self._limits.handshake_timeout_s
        limit_s = self.topology.timeout_s(usual_s, CONNECT_ROUND_TRIPS) if timeout_s is None else timeout_s
        with trio.move_on_after(limit_s):
            connection = await self._dialer.connect(peer, addrs)
            self._idle.note(connection, ASKED_FOR_S)
            return connection
        raise RequestTimeoutError(f"no verified connection to {peer} within {limit_s:g} s")

    def subscribe_unverified(self, on_lost: Callable[[Connection], None]) -> Callable[[], None]:
        """Call ``on_lost`` when a live connection stops being verified; returns a function that ends it."""
        return self._connections.on_lost.add(on_lost)

    def subscribe_verified(self, on_verified: Callable[[Connection], None]) -> Callable[[], None]:
        """Call ``on_verified`` for each connection on which the peer proves itself, at once and undamped; and again
        when a verified one is preferred to others of the peer.

        Returns a function that ends it.
        """
        return self._connections.on_verified.add(on_verified)

    def subscribe_rights(self, on_change: Callable[[], None]) -> Callable[[], None]:
        """Call ``on_change`` in the step in which members, rights or keys change; returns a function that ends it."""
        return self._on_rights.add(lambda _: on_change())

    # For apps

    def members(self) -> list[RealmMember]:
        """All other members, also those that are absent or have left lately."""
        return self._table.members()

    @property
    def member_count(self) -> int:
        """The number of other members that have a record."""
        return self._table.standing_count

    @property
    def listed_count(self) -> int:
        """The length of `members`."""
        return self._table.listed_count

    def member(self, peer: PeerId) -> RealmMember | None:
        """One other member."""
        return self._table.member(peer)

    def is_transient(self, peer: PeerId) -> bool:
        """Whether the member's record says that its identity ends with its process. False without a record."""
        return self._table.is_transient(peer)

    async def look_up(self, query: MemberQuery) -> int:
        """On a leaf, fetch the members that match a query, if its hub answers. A full member knows them already.

        Returns how many the hub has named.
        """
        if not self.topology.is_leaf:
            return 0
        await self.admission.need(named := await self.topology.ask_hub(query) or ())
        return len(named)

    async def peers_up(self) -> list[PeerId]:
        """Return all other members that are up. A leaf asks its hub, and raises PeerNotFoundError without one."""
        if not self.topology.is_leaf:
            return self._table.peers_up()
        peers = await self.topology.ask_hub(UP_QUERY)
        if peers is None:
            raise PeerNotFoundError(
                f"no hub of the realm {self.realm.name!r} answers, so this leaf cannot list its members. "
                "Run `dep2p check`"
            )
        return [peer for peer in peers if peer != self._host.peer_id]

    async def broadcast_targets(self, name: str) -> list[PeerId]:
        """List the other members that are up and may serve that name: a relay must not get the payload."""
        peers = await self.peers_up()
        targets: list[PeerId] = []
        for at in range(0, len(peers), ANSWER_MAX):
            some = peers[at : at + ANSWER_MAX]
            if self.topology.is_leaf:
                await self.admission.need(some)
                if not all(map(self.admission.knows, some)):
                    raise RequestTimeoutError("this leaf's hub did not send the members' certificates. Try again")
            targets += [peer for peer in some if self.rights.allows(peer, RightKind.SERVE, name)]
        return targets

    def forget(self, peer: PeerId) -> None:
        """See `Node.forget_member`."""
        if self._table.member(peer) is None and not self._table.has_readers(peer):
            raise PeerNotFoundError(f"this node lists no member {peer} in the realm {self.realm.name!r}")
        if self.topology.is_reachable(peer):
            raise ValueError(
                f"{peer} is connected, so it cannot be forgotten. `dep2p realm remove` removes a member from the realm"
            )
        self.topology.drop(peer)
        self._introducers.pop(peer, None)
        self._feed(ForgetRequested(peer))
        self._release(peer)

    @property
    def fields(self) -> Mapping[str, str]:
        """The fields of this node, by key."""
        return dict(self._table.own_statement.fields)

    def set_fields(self, fields: Mapping[str, str | None]) -> Mapping[str, str]:
        """See `Node.set_fields`."""
        before = self._table.own_statement
        merged = {key: value for key, value in {**before.fields, **fields}.items() if value is not None}
        self._state(replace(before, fields=merged))
        return merged

    def set_services(self, services: Sequence[ServiceOffer]) -> None:
        """Offer these services, in rising order. Raises ``ValueError`` when a bound is broken."""
        self._state(replace(self._table.own_statement, services=tuple(services)))

    def set_groups(self, groups: Sequence[TopicGroup]) -> None:
        """Read in these groups of topics, in rising order. Raises ``ValueError`` when a bound is broken."""
        self._state(replace(self._table.own_statement, groups=tuple(groups)))

    def announce(self, kind: str, names: Sequence[str]) -> list[str]:
        """Put names into this node's record, as far as they fit; return those that do not. ``kind`` starts with
        ``$dep2p/``. Call it before `run`, too: a first record without them would tell members that they are gone."""
        if self._announcing.get(kind, ()) != tuple(names):
            self._announcing[kind] = tuple(names)
            self._state(self._table.own_statement)
        fitting = {each.topic for each in self._table.own_statement.groups if each.group == kind}
        return [name for name in names if name not in fitting]

    def announced(self, kind: str) -> dict[str, list[PeerId]]:
        """Return the names that other members announce, each with its members: also absent ones that are expected
        back."""
        found: dict[str, list[PeerId]] = {}
        for name, entry in self._table.book.announced(kind):
            if self._is_expected(entry.peer):
                found.setdefault(name, []).append(entry.peer)
        return found

    def announces(self, peer: PeerId, kind: str) -> bool:
        """Whether a member is among those of `announced`."""
        entry = self._table.book.get(peer)
        is_named = entry is not None and any(each.group == kind for each in entry.announced)
        return is_named and self._is_expected(peer)

    def _is_expected(self, peer: PeerId) -> bool:
        is_expected = self.topology.is_expected_back(peer) or self.is_up(peer)
        return is_expected and peer != self.rights.own and not self.rights.is_shut_out(peer)

    def queue_owner(self, name: str) -> PeerId | None:
        """Return the member that owned a queue's name when this node last used it, also before a restart."""
        return self._table.book.queue_owner(name)

    def set_queue_owner(self, name: str, peer: PeerId | None) -> None:
        """Remember the owner of a queue's name; None forgets it."""
        self._table.book.set_queue_owner(name, peer)
        self._files.note_changes()

    def clock_offsets_ms(self) -> list[int]:
        """Return how far the clock of each connected member is ahead of this machine's."""
        return list(self._core.clock_offsets(self.admission.time()).values())

    async def wait_for_key(self, sealed: bytes) -> None:
        """Wait until this node has the key of a sealed payload, or has heard from its neighbours without getting it."""
        await self.admission.wait_for_news(lambda: self.sealer.awaits_key(sealed))

    def save_soon(self) -> None:
        """Store the members without the usual delay, because a crash must not make this node forget one."""
        self._files.hurry()

    def _state(self, statement: MemberStatement) -> None:
        self._feed(StatementChanged(with_announcements(statement, self._announcing)))

    @property
    def offers(self) -> OfferIndex:
        """Which members offer which services, and read in which groups."""
        return self._table.index

    def subscribe(self, on_event: Callable[[MemberEvent], None]) -> Callable[[], None]:
        """Call ``on_event`` for each member event; it must not block. Returns a function that ends it."""
        return self._on_member.add(on_event)

    def problems(self) -> tuple[RealmProblem, ...]:
        """Return each problem of this membership, such as a peer with which the handshake fails."""
        return self._problems.all()

    def introduce(self, peers: Iterable[PeerId]) -> None:
        """Remember peers that an invite or the realm's file names as members. That does not admit them.

        This node then expects other members, so some features wait for a first one. If none is reached, `problems`
        says why.
        """
        for peer in peers:
            if peer != self._host.peer_id and len(self._introducers) < INTRODUCERS_MAX:
                self._introducers[peer] = None

    @property
    def introducers(self) -> int:
        """How many other peers an invite, or the realm's file, has named as members."""
        return len(self._introducers)

    def counters(self) -> dict[str, int]:
        """Monotonic counts, by name."""
        return dict(self._counts + self._table.counts + self._core.counts + self._responder.counts_for(self.realm_id))

    async def leave(self) -> None:
        """Notify every verified member that this node leaves, wait until they know (at most some seconds), then end
        everything of this realm; `run` returns. The kept member table is deleted. Cancelling it ends the realm at once.
        """
        if self._nursery is None or self._is_leaving:
            await self._ended.wait()
            return
        self._is_leaving = True
        self._has_left = True
        try:
            self._responder.remove(self.realm_id)
            self._handshakes.use(None)
            # A peer whose handshake is in progress must hear it too.
            with trio.move_on_after(LEAVE_TIMEOUT_S):
                await self._handshakes.all_over()
            self._feed(ClockObserved(self._wall_clock_s()))
            self._feed(LeaveRequested())
            (farewell,) = encode_records([self._table.own_envelope])
            await self._links.say_and_end(farewell, self._connections.all(), timeout_s=LEAVE_TIMEOUT_S)
        finally:
            self._scope.cancel()
        await self._ended.wait()

    # Running

    async def run(
        self,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Be in the realm until cancelled or `leave`."""
        if self._ended.is_set() or self._nursery is not None:
            raise NotInRealmError("a membership can run only once: create a new one to join again")
        host = self._host
        unsubscribe: Callable[[], None] | None = None
        try:
            with self._scope:
                async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
                    stack.callback(self._start_no_more_tasks)
                    self._nursery = nursery
                    self._connections.use(nursery)
                    self._handshakes.use(nursery)
                    await self.admission.start(nursery)
                    await self._begin()
                    self._responder.add(self._handshakes)
                    host.set_stream_handler(members_protocol(self.realm_id), self._links.serve)
                    host.set_stream_handler(self._tunnels.protocol, self._tunnels.serve)
                    unsubscribe = host.subscribe(self._on_host_event)
                    nursery.start_soon(self._tick)
                    nursery.start_soon(self._idle.run)
                    nursery.start_soon(self._files.run)
                    self._handshake_scheduler.start(nursery)
                    for connection in host.connections():
                        nursery.start_soon(self._handshake_scheduler.try_handshake, connection)
                    task_status.started()
                    await trio.sleep_forever()
        finally:
            if unsubscribe is not None:
                unsubscribe()
            self._end()
            self._ended.set()

    async def _begin(self) -> None:
        self.topology.start()
        self._idle.needs[self.realm_id] = self.topology.needs
        self._feed(ClockObserved(self._wall_clock_s()))
        book, records = await self._files.load()
        self._feed(BookLoaded(book))
        self._look_at_addrs()
        for at in range(0, len(records), _LOAD_BATCH):
            self._feed(RecordsLoaded(tuple(records[at : at + _LOAD_BATCH])))
            await trio.lowlevel.checkpoint()
        self._files.loaded()
        self.is_loaded = True
        self._feed(SearchRequested())
        for addr in self.realm.bootstrap:
            try:
                peer = parse_peer_id(addr.rpartition("/p2p/")[2])
            except ValueError:
                _logger.warning("bootstrap address %r names no peer (/p2p/…): not used", addr)
                continue
            if peer != self._host.peer_id and not self.is_removed(peer):
                self.topology.add_seed(peer, [addr])
                self.introduce([peer])
        self.on_loaded()

    def _start_no_more_tasks(self) -> None:
        """The nursery closes a step before `_end` runs, and the host's tasks still bring events in that step."""
        self._nursery = None
        self._connections.use(None)
        self._handshakes.use(None)
        self._handshake_scheduler.stop()
        self.admission.stop()

    def _end(self) -> None:
        host = self._host
        self._responder.remove(self.realm_id)
        self.admission.end(has_left=self._has_left)
        host.restrict(self._protocols_part, None)
        self._unwatch_addrs()
        host.remove_stream_handler(members_protocol(self.realm_id))
        host.remove_stream_handler(self._tunnels.protocol)
        self._connections.end()
        for peer in list(self._retained):
            self._release(peer)
        self.topology.end()
        self._idle.needs.pop(self.realm_id, None)
        self._files.close(has_left=self._has_left)

    async def _tick(self) -> None:
        while True:
            now = trio.current_time()
            due = self._table.next_deadline()
            latest = now + (SEED_TURN_S if self.topology.awaits_first_hub else TICK_S)
            self._armed_at = latest if due is None else min(latest, max(due, now))
            self._wake.clear()
            with trio.move_on_at(self._armed_at):
                await self._wake.wait()
            now = trio.current_time()
            self._feed(ClockObserved(self._wall_clock_s()))
            self._perform(self._table.on_deadline(now))
            self._files.note_changes()
            self._look_at_addrs()
            self._connections.reauthenticate_unlinked(now, self._handshake_scheduler.reauthenticate)
            self._problems.log_when_alone()
            self.topology.keep_hubs()
            self._perform(self.topology.probes_of_successors())
            self._seek_admin()
            self._idle.look()
            if self.topology.is_leaf and self.admission.is_stale:
                self._perform(self.topology.probes_of_spares())

    def _seek_admin(self) -> None:
        """Connect to an admin, if a newcomer waits for one to redeem its invite."""

        async def connect(admin: PeerId) -> None:
            with suppress(Dep2pError):
                await self.connect(admin)

        is_needed, self._core.needs_admin, ledger = self._core.needs_admin, False, self._core.ledger
        admins = (each for each in ledger.admins if ledger.is_admin(each) and self._table.overlay.is_reported(each))
        if is_needed and self._nursery is not None and (admin := next(admins, None)):
            self._nursery.start_soon(connect, admin)

    def _look_at_addrs(self) -> None:
        relay = self._host.network_state().service
        is_relay = relay is not None and relay.serves and not relay.is_local
        is_crowded = self._addrs.is_crowded or self._host.is_full  # without the mark, all would come back
        addrs = AddrsChanged(addrs_for_others(self._host.listen_addrs()), is_relay, is_crowded)
        if addrs != self._addrs or self._table.own_record is None:
            self._addrs = addrs
            self._feed(addrs)

    # Calls of the host, the handshakes and the links

    def report_loss(self, what: str, cause: str) -> None:
        """Keep a loss until an operator acknowledges it. It waits for the disk, so it is for rare events."""
        self._on_loss(DataLoss(place=f"the realm {self.realm.name!r}", what=what, cause=cause))

    def _on_host_event(self, event: HostEvent) -> None:
        match event:
            case PeerConnected():
                # The side that dialed begins; the other one would only double the work.
                if event.connection.direction == "outbound" and self._nursery is not None:
                    self._nursery.start_soon(self._handshake_scheduler.try_handshake, event.connection)
            case PeerDisconnected():
                self._handshake_scheduler.disconnected(event.connection)
                self.admission.disconnected(event.connection)
                self._connections.disconnected(event.connection)
            case ConnectionPreferred():
                self._connections.preferred(event.connection)
            case PeerDiscovered():
                if self._dials_discovered and not self._table.overlay.counts_as_up(event.peer):
                    self._handshake_scheduler.discovered(event)
            case NetworkChanged():
                self._look_at_addrs()
                self._feed(SearchRequested())
            case ListenAddrsChanged():
                self._wake.set()

    def ledger_changed(self) -> None:
        """For `AdmissionService`: end what the ledger no longer allows."""
        core = self._core
        is_member = self.role_of(self._host.peer_id) is not None
        member_keys = core.keyring.member_keys(trio.current_time())
        has_only_grown = self._roster_fed == (core.roster, member_keys, is_member)
        self._roster_fed = (core.roster, member_keys, is_member)
        self.roster_version += not has_only_grown
        for connection in [] if has_only_grown else self._connections.all():
            if not is_member or self.role_of(connection.peer) is None:
                self._connections.expel(connection, close=is_member)
        self._feed(
            RosterChanged(
                member_keys,
                core.takes_records_of,
                core.ledger.removals,
                core.roster.listed,
                self._carries,
                has_only_grown,
            )
        )
        self._on_rights.notify(None)

    async def seek_witnesses(self, nonce: bytes) -> None:
        """For `AdmissionService`: end that wait for witnesses as soon as all other members are absent."""
        await WitnessSearch(self._host, self._table, self.admission).run(nonce)

    def _carries(self, peer: PeerId) -> bool:
        rights = self.rights_of(peer)
        return rights is not None and rights.allows(RightKind.SUBSCRIBE)

    def admitted(self, connection: Connection, offer: PeerOffer) -> None:
        """For `AdmissionService`: the connection is verified from now on."""
        self._connections.verify(connection, offer)

    def is_up(self, peer: PeerId) -> bool:
        """Whether the peer is a member that is up, as far as this node knows."""
        return self.topology.is_up(peer)

    def discovered(self) -> list[PeerDiscovered]:
        """For `HandshakeScheduler`: the peers that discovery has named."""
        return self._host.discovered() if self._dials_discovered else []

    @property
    def _dials_discovered(self) -> bool:
        return not (self.topology.is_leaf and self.topology.hubs())

    async def wait_for_attempt(self, connection: Connection) -> None:
        """For `MemberLinks`, and for the host before it says that it does not speak a protocol."""
        await self._handshakes.wait_for_attempt(connection)
        await self.admission.wait_for_verdict(connection)

    async def wait_for_handshake(self, connection: Connection) -> None:
        """For `AdmissionService`."""
        await self._handshakes.wait_for_attempt(connection)

    def link_opened(self, link: int, connection: Connection) -> None:
        """For `MemberLinks`."""
        features, scope = self.features(connection), link_scope(connection.remote_addr)
        target = dial_target(connection.remote_addr) if connection.circuit is None else None
        opened = LinkOpened(
            link,
            connection.peer,
            scope,
            is_leaf=LEAF_MARK in features,
            host="" if target is None else target.host,
            is_tunnelled=is_tunnelled(connection),
        )
        self._feed(opened)

    def link_closed(self, link: int, connection: Connection) -> None:
        """For `MemberLinks`."""
        self._connections.link_closed(connection)
        self._feed(LinkClosed(link))

    def link_message(self, link: int, message: MembersMessage, *, has_more: bool) -> list[SendFrames]:
        """For `MemberLinks`."""
        self._feed(ClockObserved(self._wall_clock_s()))
        effects = self._table.handle(MessageReceived(link, message, has_more), trio.current_time())
        replies = [effect for effect in effects if isinstance(effect, SendFrames) and effect.is_reply]
        self._perform([effect for effect in effects if not (isinstance(effect, SendFrames) and effect.is_reply)])
        self._rearm()
        return replies

    def link_refused(self, connection: Connection, *, is_gone: bool) -> None:
        """For `MemberLinks`."""
        self._connections.unverify(connection)
        if not is_gone and not self._is_leaving:
            self._handshake_scheduler.reauthenticate(connection)

    # Effects

    def _feed(self, event: TableEvent) -> None:
        self._perform(self._table.handle(event, trio.current_time()))
        self._rearm()
        if self.topology.is_leaf and not self.has_ledger:
            self.topology.review_leaves()

    def _rearm(self) -> None:
        self._files.note_changes()
        due = self._table.next_deadline()
        if due is not None and due < self._armed_at:
            self._wake.set()

    def _perform(self, effects: Sequence[TableEffect]) -> None:
        for effect in effects:
            match effect:
                case SendFrames():
                    self._links.send(effect)
                case NeighbourChanged() | QueryAnswered():
                    self.topology.perform(effect)
                case CertificateWanted():
                    self.admission.want([effect.peer])
                case MemberChanged():
                    self._perform(self.topology.member_changed(effect))
                    self._on_member.notify(MemberEvent(effect.kind, effect.peer))
                case MembershipEnded():
                    for connection in self._handshakes.connections(effect.peer):
                        self._connections.unverify(connection)
                case CloseLink():
                    self._links.end(effect.link, effect.error)
                case RetainPeer():
                    self._host.add_addrs(effect.peer, effect.addrs, ttl_s=effect.ttl_s)
                    self._retain(effect.peer)
                case ReleasePeer():
                    self._release(effect.peer)
                case CloneNoticed():
                    self._problems.log_clone(effect.peer)
                    if effect.peer == self._host.peer_id:  # the problem ends with the clone, but its messages are gone
                        cause = "another node ran with this identity, and may have taken some"
                        self.report_loss(ACCEPTED_MESSAGES, cause)
                case ProbePeer():
                    if self._nursery is not None:
                        self._nursery.start_soon(self.probe, effect.peer, effect.addrs)

    async def probe(self, peer: PeerId, addrs: Sequence[str]) -> None:
        """Dial a member once; success shows as a verified connection."""
        await self._dialer.probe(peer, addrs)

    def _retain(self, peer: PeerId) -> None:
        """The realm needs a connection to the peer."""
        self._retained[peer] = None
        self._host.keep_connected(peer, self.realm_id)

    def _release(self, peer: PeerId) -> None:
        if self._retained.pop(peer, peer) is None:
            self._host.forget(peer, self.realm_id)
