"""The queues of one joined realm: those that this node serves for its members, and those of other members."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple, cast

import trio
from cachetools import FIFOCache
from msgspec.structs import replace

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.limits import Limits
from dep2p.errors import (
    Dep2pError,
    ProtocolError,
    QueueExistsError,
    QueueFullError,
    QueueIsDistributedError,
    QueueNotFoundError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.host.interface import ByteStream, Connection, Host, with_round_trips
from dep2p.node.queues.access import Rights, require_certified, require_host, rights_name
from dep2p.node.queues.broker.absent_consumers import peer_label
from dep2p.node.queues.broker.admin import BrokerAdmin
from dep2p.node.queues.broker.connection import ServedQueueLink
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.interfaces import RealmReach
from dep2p.node.queues.broker.local_consumer import LocalConsumer
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.client_metrics import FlowCounts
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.distributed.controller import QueueController
from dep2p.node.queues.distributed.key_order import KeyLines, OrderedPublish
from dep2p.node.queues.distributed.queue import DistributedQueue, QueueNodes
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.node.queues.following.locator import ChannelLocator, CopyDirectory
from dep2p.node.queues.remote.abandoned_receives import Receivings
from dep2p.node.queues.remote.broker_directory import BrokerDirectory, exchange, reply_of
from dep2p.node.queues.remote.consumer import RemoteConsumer
from dep2p.node.queues.remote.exclusive_port import RemotePort
from dep2p.node.queues.remote.link import QueueLink
from dep2p.node.queues.remote.publisher import PeerPublisher
from dep2p.node.queues.sealing import QueueSealing
from dep2p.node.queues.service.member_names import with_peer_ids
from dep2p.node.queues.service.member_quotas import QueueQuotas
from dep2p.node.queues.service.named_queues import NamedQueues, NameOwners, QueueNaming
from dep2p.node.queues.service.realm_queues import LocalQueues, RealmQueues, RemoteQueues
from dep2p.node.queues.service.shard_deletion import require_deletable
from dep2p.node.queues.types import SubscribeOptions, check_messages, new_messages
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.link import LinkPool
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    CreateQueue,
    DeleteQueue,
    MayCreate,
    QueueInfo,
    QueueRequest,
    ReadFailoverGroup,
    ReceiveMessages,
)
from dep2p.protocols.queues.message import author_mark
from dep2p.protocols.queues.names import is_shard_of, queue_protocol
from dep2p.protocols.queues.operations.catalog import OPERATIONS
from dep2p.protocols.queues.operations.consumers import CheckConsumers, GoneConsumers
from dep2p.protocols.queues.operations.moves import ReadShard
from dep2p.protocols.queues.operations.replays import AdoptDeadLetter
from dep2p.protocols.queues.operations.schedules import SetSchedule
from dep2p.protocols.queues.ordering.key_queues import key_of
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.rights import Right
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.queues.wire.admin import encode_admin
from dep2p.protocols.queues.wire.exclusive import MEMBER_BYTES
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.protocols.rights.right_set import EVERY_NAME, RightSet
from dep2p.protocols.wire.frame import encode_frame
from dep2p.types import PeerId, RealmId, Rng, parse_peer_id

logger: logging.Logger = logging.getLogger("dep2p.queues")

_LINKS_PER_PEER: Final = 4
"""Streams of one peer. A peer has more than one only for a moment, when it reconnects."""
_IDLE_CHECK_S: Final = 30.0
_BYTES_MAX_DEFAULT: Final = 8_388_608
_DRAIN_STEP_S: Final = 0.02
_DISTRIBUTED_MAX: Final = 1_000
"""Tables of queues on several nodes; the oldest is forgotten, and asked for again."""


class OwnedQueues(NamedTuple):
    """A node's queues, which the services of all its realms share."""

    ownership: StoreOwnership
    rights: Rights


class QueueService:
    """The queues of one realm. Everything but `run` may be called while `run` runs in another task."""

    def __init__(
        self,
        host: Host,
        gate: RealmGate,
        realm_id: RealmId,
        limits: Limits,
        store: OwnedQueues,
        *,
        rng: Rng,
        naming: QueueNaming | None = None,
    ) -> None:
        ownership, rights = store
        self.protocol: str = queue_protocol(realm_id)
        self.peer_id: PeerId = host.peer_id
        self._host = host
        self._gate = gate
        self._realm_id = realm_id
        self._limits = limits
        self._ownership = ownership
        self._rights = rights
        self._rng = rng
        self._counters: Counter[str] = Counter()
        self._served: dict[ServedQueueLink, RightSet | None] = {}
        """The links of members, and the rights that each member had when its link began."""
        self.sealing: QueueSealing = QueueSealing(gate.sealer, self._counters)
        self._quotas = QueueQuotas(limits, ownership)
        self._key_lines: KeyLines = {}
        self._publishers: dict[PeerId, PeerPublisher] = {}
        self._publisher_scopes: dict[PeerId, trio.CancelScope] = {}
        self._consumers: dict[RemoteConsumer, None] = {}
        self._nursery: trio.Nursery | None = None
        self._is_draining = False
        self._naming = naming
        self.name_owners: NameOwners = NameOwners(ownership, naming)
        shards = ShardClient(self._queues_at, self._allowing_for, self._is_removed, self._is_up_at)
        self.controller: QueueController = QueueController(ownership, rights, realm_id, host.peer_id, shards)
        """The controller of queues whose partitions are on several nodes."""
        self._distributed: FIFOCache[tuple[PeerId, str], DistributedQueue] = FIFOCache(_DISTRIBUTED_MAX)
        self.receivings: Receivings = Receivings(self._counters, self._start_soon, rng)
        self._pool: LinkPool[QueueLink] = LinkPool(gate, self.protocol, limits, self._counters, self._make_link)
        self._broker_directory = BrokerDirectory(
            self._pool,
            gate.rights,
            self._counters,
            lambda: ownership.is_shared and ownership.is_here,
            self._allowing_for,
        )

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            with self.serving(nursery):
                self._host.set_stream_handler(self.protocol, self.accept)
                try:
                    task_status.started()
                    await trio.sleep_forever()
                finally:
                    self._host.remove_stream_handler(self.protocol)

    @contextmanager
    def serving(self, nursery: trio.Nursery) -> Generator[None]:
        """Serve from this step on, in place of `run`. The caller passes streams to `accept`, and ends the nursery."""
        unsubscribe = self._gate.subscribe_unverified(self._on_unverified)
        unsubscribe_rights = self._gate.rights.subscribe(self._on_rights)
        self._serve_in(nursery)
        admit_bytes = partial(self._quotas.admit_bytes, self._realm_id)
        self._ownership.realms[self._realm_id] = RealmReach(
            partial(self.distributed, None), self._queues_at, admit_bytes, self._ask_node
        )
        self._ownership.consumers.serving()
        try:
            nursery.start_soon(self.controller.run)
            nursery.start_soon(self._broker_directory.run)
            nursery.start_soon(self._end_idle)
            yield
        finally:
            self._serve_in(None)
            self._ownership.realms.pop(self._realm_id, None)
            unsubscribe()
            unsubscribe_rights()

    async def _end_idle(self) -> None:
        while True:
            await trio.sleep(_IDLE_CHECK_S)
            self._pool.close_idle()
            self._end_idle_publishers()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery
        self._pool.serve_in(nursery)

    async def drain(self) -> None:
        """Take no new streams and deliver nothing more. Wait at most ``drain_timeout_s`` until other nodes have
        answered our publishes, and have settled our messages."""
        self._is_draining = True
        for served in self._served:
            served.drain()
        with trio.move_on_after(self._limits.drain_timeout_s):
            while self._is_busy:  # noqa: ASYNC110  (once in a life)
                await trio.sleep(_DRAIN_STEP_S)
            for link in self._pool.running():
                await link.flush()  # for results of consumers that were closed a moment ago

    @property
    def _is_busy(self) -> bool:
        return any(not publisher.is_idle for publisher in self._publishers.values()) or any(
            link.is_holding() for link in self._served
        )

    def _on_unverified(self, connection: Connection) -> None:
        for link in [*self._served, *self._pool.running()]:
            if link.connection.id == connection.id:
                link.lose_membership()

    def _on_rights(self) -> None:
        """End the link of a member whose rights have changed: its consumers come again, and pass the new check."""
        members = self._gate.rights
        for link, before in list(self._served.items()):
            if members.of(link.peer) != before:
                link.end(StreamClosedError("the rights of the peer have changed"), abort=True)
        if self._ownership.is_here:
            self._rights.forget_peers(self._realm_id, members.source.is_removed)

    def _make_link(self, stream: ByteStream) -> QueueLink:
        self._broker_directory.linked()
        return QueueLink(
            stream, self._gate, self._limits, self._counters, self._pool.forget, self._ownership.fairness.sizes
        )

    def _end_idle_publishers(self) -> None:
        links = self._pool.links
        for peer in [
            peer for peer, each in self._publishers.items() if each.is_idle and each.broker_route.at not in links
        ]:
            self._publisher_scopes.pop(peer).cancel()
            del self._publishers[peer]

    # Serving

    async def accept(self, stream: ByteStream) -> None:
        """Serve a stream of a member."""
        nursery = self._nursery
        peer = stream.connection.peer
        if nursery is None or self._is_draining:
            stream.reset()
        elif sum(link.peer == peer for link in self._served) >= _LINKS_PER_PEER:
            self._counters["links_refused_per_peer_max"] += 1
            stream.reset()
        else:
            nursery.start_soon(run_contained, partial(self._serve, stream), "a served queue link")

    async def _serve(self, stream: ByteStream) -> None:
        link = ServedQueueLink(stream, self._gate, self._limits, self._counters, self, self._ownership.fairness)
        self._served[link] = self._gate.rights.of(link.peer)
        self._counters["links_served"] += 1
        try:
            if not self._gate.is_verified(stream.connection):
                link.lose_membership()
            await link.serve()
        finally:
            del self._served[link]

    @property
    def _engine(self) -> QueueEngine:
        """The engine. Raises NotOwnerError while another node is the broker of the queues."""
        return self._ownership.engine

    def publish_soon(
        self,
        peer: PeerId,
        name: str,
        messages: Sequence[WireMessage],
        publisher: tuple[bytes, int] | None,
        on_done: Callable[[Sequence[tuple[int, int]], Dep2pError | None], None],
    ) -> None:
        """See `QueueHost`."""
        engine = self._engine
        author = self._admit_publish(peer, name, messages, publisher)
        engine.publish_soon(self._realm_id, name, new_messages(messages), publisher, on_done, author)

    async def publish_for(self, peer: PeerId, name: str, messages: Sequence[WireMessage]) -> None:
        """Publish what a member has sent from its outbox. Raises QueueFullError without waiting for room."""
        check_messages(messages)
        engine = self._engine
        author = b"" if peer == self._host.peer_id else self._admit_publish(peer, name, messages, None)
        try:
            await engine.publish(self._realm_id, name, new_messages(messages), timeout_s=0.0, author=author)
        except QueueIsDistributedError:
            with self.ordered(None, name, messages) as order:
                await self.distributed(None, name).publish_batch(messages, None, order)

    def _admit_publish(
        self, peer: PeerId, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int] | None
    ) -> bytes:
        """Check a member's rights and quotas, and return its mark as an author."""
        self._require(name, peer, Right.PUBLISH)
        self.sealing.require_sealed(self._rights_name(name), messages)
        self._quotas.admit_publish(peer, self._realm_id, name, messages, publisher)
        return author_mark(self._realm_id, peer)

    async def subscribe(
        self,
        peer: PeerId,
        name: str,
        channel: str,
        options: SubscribeOptions,
        *,
        member: bytes = b"",
    ) -> LocalConsumer:
        """See `QueueHost`."""
        engine = self._engine
        self._require(name, peer, Right.CONSUME)
        return await engine.subscribe(self._realm_id, name, channel, options, owner=peer_label(peer), member=member)

    async def administer[R: AdminReply](self, peer: PeerId, request: AdminRequest[R]) -> R:
        """See `QueueHost`."""
        if isinstance(request, ReadFailoverGroup):
            return cast(R, self._ownership.failover_group())
        if isinstance(request, CheckConsumers):
            gone_s = tuple(self._ownership.consumers.gone_s(*each) for each in request.consumers)
            return cast(R, GoneConsumers(gone_s=gone_s))
        with self._ownership.during_term():
            await self._return_shard(request, peer)
            self._require_rights(request, peer)
            if peer not in self._ownership.nodes:
                self._quotas.admit_change(peer, self._realm_id, request)
            return await self._perform(request, peer_label(peer), peer)

    async def _return_shard(self, request: AdminRequest[AdminReply], peer: PeerId) -> None:
        """Give a controller a shard of its name that another node of its failover group has made in its absence.

        The controller vouches for that node by naming it among the shard's administrators.
        """
        if not isinstance(request, CreateQueue):
            return
        found = self._engine.registry.queues.get((self._realm_id, request.queue))
        if found is None or found.made_by in ("", peer) or not is_shard_of(request.queue, peer):
            return
        group = request.access.administer if request.access else ()
        if isinstance(group, tuple) and found.made_by in group:
            self._require(request.queue, peer, Right.ADMINISTER)
            await self._engine.change(self._realm_id, request.queue, lambda changes: changes.set_maker(peer))

    def _require_rights(self, request: AdminRequest[AdminReply], peer: PeerId | None) -> None:
        """Check the rights of a request. Raises QueueAccessError, QueueExistsError, QueueNotFoundError. ``peer``: None
        for a program of this node."""
        right = OPERATIONS[type(request)].right
        if peer is not None and peer not in self._ownership.nodes:
            name = request.queue if isinstance(request, QueueRequest) else EVERY_NAME
            self._require_certified(name, peer, right)
        if isinstance(request, CreateQueue | MayCreate):
            self._require_create(request, peer)
        elif isinstance(request, QueueRequest) and peer is not None:
            if right is not Right.DESCRIBE:
                self._require(request.queue, peer, right)
            if isinstance(request, ReadShard):
                require_host(self._gate.rights, peer, request.queue)
            if isinstance(request, SetSchedule):
                self._require(request.queue, peer, Right.PUBLISH)
                self.sealing.require_sealed(self._rights_name(request.queue), [WireMessage(b"", request.body)])
            if isinstance(request, AdoptDeadLetter):
                self._require(request.queue, peer, Right.PUBLISH)
                if not request.at:
                    self.sealing.require_sealed(self._rights_name(request.queue), [WireMessage(b"", request.piece)])
            if isinstance(request, DeleteQueue) and not self._has_moved(request.queue):
                try:
                    self._require_own_shard(request.queue, peer)
                except QueueExistsError as error:  # the controller has no shard there, and could not make it
                    raise QueueNotFoundError(str(error)) from None

    def _has_moved(self, name: str) -> bool:
        """Whether a queue has been in a move. Then any node of its controller's failover group may have made it."""
        found = self._engine.registry.queues.get((self._realm_id, name))
        return found is not None and bool(found.move.number)

    def _require(self, name: str, peer: PeerId, right: Right) -> None:
        """Check one right. All nodes that share the store count as its owners."""
        if peer not in self._ownership.nodes:
            self._require_certified(name, peer, right)
            self._rights.require(self._realm_id, name, peer, right)

    def _require_certified(self, name: str, peer: PeerId, right: Right) -> None:
        stored = self._engine.registry.queues.get((self._realm_id, name))
        require_certified(self._gate.rights, peer, name, right, stored, self._rights.of(self._realm_id, name))

    def _rights_name(self, name: str) -> str:
        return rights_name(name, self._engine.registry.queues.get((self._realm_id, name)))

    def _require_create(self, request: CreateQueue | MayCreate, peer: PeerId | None) -> None:
        """Raises QueueAccessError unless the requester may make that queue, and the member for whom the controller of a
        distributed queue asks; and administer one that is there, if the request gives it another access: to make it
        once more, as programs do at each start, changes nothing else. ``peer``: None for this node itself."""
        requester = request.requester if isinstance(request, MayCreate) else None
        changes_access = (
            isinstance(request, CreateQueue)
            and request.access is not None
            and (self._realm_id, request.queue) in self._engine.registry.queues
        )
        for each in (peer, None if requester is None else parse_peer_id(requester)):
            if each is not None and not self._is_own(each):
                self._rights.require_create(each)
                if changes_access:
                    self._rights.require(self._realm_id, request.queue, each, Right.ADMINISTER)
        self._require_own_shard(request.queue, peer)

    def _require_own_shard(self, name: str, controller: PeerId | None) -> None:
        """A member that makes a queue of the name of a controller's shard could read it, whatever access the controller
        sets later.

        Raises QueueExistsError. None: this node is the controller.
        """
        if not is_shard_of(name, controller or self._host.peer_id):
            return
        found = self._engine.registry.queues.get((self._realm_id, name))
        if found is not None and found.made_by != (controller or ""):
            raise QueueExistsError(
                f"the queue {name!r} exists and was not created by {controller or 'this node'}, whose partition "
                "would have that name: export what is in it, then delete it (`dep2p queue rm`)"
            )

    def _spare_shards(self, request: AdminRequest[AdminReply]) -> None:
        if isinstance(request, DeleteQueue):
            require_deletable(request, self._engine.registry.queues.get((self._realm_id, request.queue)))

    async def _perform[R: AdminReply](self, request: AdminRequest[R], owner: str, requester: PeerId | None = None) -> R:
        local = BrokerAdmin(self._engine, self._rights, self._realm_id, owner)
        self._spare_shards(request)
        try:
            if self.controller.handles(request):
                reply = await self.controller.perform(request, local.perform, requester)
            else:
                reply = await local.perform(request)
        finally:
            if isinstance(request, CreateQueue | DeleteQueue) and self._naming is not None:
                self._naming.note_change()
        if isinstance(request, CreateQueue) and (captures := self._engine.captures.get(self._realm_id)) is not None:
            # After `note_change`, or a member that begins later and waits less would get the queue's name.
            await captures.until_known(request.queue)
        if isinstance(request, CreateQueue) and requester is None:
            return cast(R, await self._with_name_owner(cast(QueueInfo, reply)))
        return reply

    async def _with_name_owner(self, created: QueueInfo) -> QueueInfo:
        if self._naming is None or created.options.capture:  # the copies of a capture share their name
            return created
        return replace(created, name_owner=await self._naming.find_rival(created.name) or "")

    # Requests to others

    def active_broker(self) -> "RemoteQueues | None":
        """The queues at the present broker, while that is another node that shares the store; else None."""
        if self._ownership.is_here:
            return None
        others = [
            each for each in (self._ownership.owner, *self._ownership.nodes) if each not in ("", self._host.peer_id)
        ]
        if not others:
            return None
        self._broker_directory.to(PeerId(others[0])).failover_group.add([*others, self._host.peer_id])
        return self.at(PeerId(others[0]))

    def own(self) -> LocalQueues:
        """The queues that this node serves for the realm."""
        return LocalQueues(self._ownership, self._rights, self._realm_id, self)

    def named(self) -> NamedQueues:
        """The same, and the queues of the members that own other names."""
        return NamedQueues(self._ownership, self._rights, self._realm_id, self, self.name_owners)

    async def perform_own[R: AdminReply](self, request: AdminRequest[R]) -> R:
        """Carry out an administrative request of a program of this node."""
        with self._ownership.during_term():
            self._require_rights(request, None)
            return await self._perform(with_peer_ids(request, self._gate.rights.resolve), "local")

    def new_locator(self, directory: CopyDirectory) -> ChannelLocator:
        """Return what finds channels among the copies of this realm's captures."""
        return ChannelLocator(directory, self._queues_at, self._start_soon, self._limits.request_timeout_s)

    def _queues_at(self, node: str) -> RealmQueues:
        peer = parse_peer_id(node)
        return self.own() if self._is_own(peer) else self.at(peer)

    def _is_own(self, peer: PeerId) -> bool:
        """Whether a peer is this node, or shares its store: this node is the broker of its queues, too."""
        return peer == self._host.peer_id or peer in self._ownership.nodes

    def _queues_of_shard(self, node: str) -> RealmQueues:
        """Return the queues of a node that stores a shard. This node, too, counts as a member like others: the
        controller may be any node."""
        peer = parse_peer_id(node)
        if not self._is_own(peer):
            return self.at(peer)
        return LocalQueues(self._ownership, self._rights, self._realm_id, self, as_member=self._host.peer_id)

    def _is_up(self, node: str) -> bool:
        peer = parse_peer_id(node)
        if self._is_own(peer):
            return self._ownership.is_here or self._is_up_at(self._ownership.owner)
        return self._is_up_at(self._broker_directory.to(peer).at)

    def _allowing_for(self, node: str, usual_s: float) -> float:
        """Return a timeout plus the time to open a link to a node. Without a connection, the best one stands in."""
        if (connection := self._gate.verified_connection(PeerId(node))) is not None:
            return with_round_trips(usual_s, 4, connection)
        measured = (each for each in self._host.connections() if each.rtt_s)
        return min((with_round_trips(usual_s, CONNECT_ROUND_TRIPS, each) for each in measured), default=usual_s)

    def _connection_to(self, node: str) -> object:
        return self._gate.verified_connection(PeerId(node))

    def _is_removed(self, peer: PeerId) -> bool:
        return self._gate.rights.source.is_removed(peer)

    def _abandon(self, location: ShardLocation, error: Dep2pError) -> None:
        if (publisher := self._publishers.get(PeerId(location.node))) is not None:
            publisher.abandon(location.shard, error)

    def _is_up_at(self, peer: str) -> bool:
        return bool(peer) and self._gate.verified_connection(PeerId(peer)) is not None

    def distributed(self, peer: PeerId | None, name: str) -> DistributedQueue:
        """Return a queue whose partitions are on several nodes, by its controller; None: this node."""
        peer = peer or self._host.peer_id
        found = self._distributed.get((peer, name))
        if found is None:
            controller = self.own() if self._is_own(peer) else self.at(peer)
            found = DistributedQueue(
                name,
                QueueNodes(
                    lambda: self._controllers(peer),
                    controller,
                    self._queues_of_shard,
                    self._is_up,
                    self._allowing_for,
                    self._connection_to,
                    self._abandon,
                ),
                self._counters,
                self.receivings,
                self._start_soon,
            )
            self._distributed[peer, name] = found
        return found

    def _controllers(self, peer: PeerId) -> Sequence[str]:
        if self._is_own(peer):
            return [*dict.fromkeys([peer, *self._ownership.nodes])]
        return self._broker_directory.to(peer).failover_group.nodes

    def known_distributed(self, peer: PeerId | None, name: str) -> DistributedQueue | None:
        """Return such a queue if it was used here before."""
        return self._distributed.get((peer or self._host.peer_id, name))

    def ordered(self, peer: PeerId | None, name: str, messages: Sequence[WireMessage]) -> OrderedPublish:
        """Return a publish's places in the order of its keys."""
        broker, keys = peer or self._host.peer_id, [key_of(each.attributes) for each in messages]
        return OrderedPublish(self._key_lines, [(broker, name, key) for key in keys if key])

    def forget_distributed(self, peer: PeerId | None, name: str) -> None:
        """Forget a queue that is not distributed any more."""
        self._distributed.pop((peer or self._host.peer_id, name), None)

    def _start_soon(self, run: Callable[[], Awaitable[None]]) -> None:
        if self._nursery is None:
            raise StreamClosedError("queues are not running")
        self._nursery.start_soon(run)

    def at(self, peer: PeerId, *others: PeerId) -> RemoteQueues:
        """The queues that another member stores, or one of ``others``, which share its store."""
        if others:
            self._broker_directory.to(peer).failover_group.add(others)
        return RemoteQueues(self, peer)

    def publish(
        self, peer: PeerId, name: str, messages: Sequence[WireMessage], timeout_s: float | None, is_joined: bool = False
    ) -> Awaitable[list[tuple[int, int]]]:
        """Publish to a member's queue."""
        require_host(self._gate.rights, peer, name)
        publisher = self._publishers.get(peer)
        if publisher is None:
            if self._nursery is None:
                raise StreamClosedError("queues are not running")
            publisher = PeerPublisher(self._broker_directory.to(peer), self._limits, self._counters, self._rng)
            self._publishers[peer] = publisher
            scope = self._publisher_scopes[peer] = trio.CancelScope()  # it may be ended before its task has begun
            self._nursery.start_soon(self._run_publisher, peer, publisher, scope)
        timeout_s = self._pool.default_timeout_s(peer) if timeout_s is None else timeout_s
        return publisher.publish(name, messages, timeout_s, is_joined)

    async def _run_publisher(self, peer: PeerId, publisher: PeerPublisher, scope: trio.CancelScope) -> None:
        with scope:
            await run_contained(publisher.run, f"publishing to {peer}", publisher.fail)
            if not scope.cancel_called and self._publishers.get(peer) is publisher:
                del self._publishers[peer], self._publisher_scopes[peer]  # the next publish makes another one

    async def consume(self, peer: PeerId, name: str, channel: str, options: SubscribeOptions) -> Consumer:
        """Consume from a member's queue."""
        require_host(self._gate.rights, peer, name)
        nursery = self._nursery
        if nursery is None:
            raise StreamClosedError("queues are not running")
        fields: dict[str, object] = {
            "q": name,
            "c": channel,
            "n": options.max_in_flight,
            "b": options.bytes_max or _BYTES_MAX_DEFAULT,
        }
        if options.from_start:
            fields["s"] = True
        if options.filter:
            fields["f"] = options.filter
        if options.of_distributed:
            fields["p"] = True
        if options.concurrency:
            fields["w"] = options.concurrency
        consumer: RemoteConsumer
        if options.exclusive:
            member = self._ownership.consumers.name(options, self._rng.randbytes(MEMBER_BYTES))
            consumer = RemotePort(
                self._broker_directory.to(peer), name, channel, fields, self._limits, self._counters, member
            )
        else:
            consumer = RemoteConsumer(
                self._broker_directory.to(peer), name, channel, fields, self._limits, self._counters
            )
        self._consumers[consumer] = None
        nursery.start_soon(self._run_consumer, consumer)
        try:
            with trio.fail_after(self._pool.default_timeout_s(peer)):
                await consumer.subscribed.wait()
        except BaseException as error:
            await _close(consumer)
            if isinstance(error, trio.TooSlowError):
                if consumer.refusal is not None:
                    raise consumer.refusal.with_traceback(None) from None
                raise RequestTimeoutError(
                    f"{peer} cannot be reached within {self._limits.request_timeout_s:g} s to consume {name!r}"
                ) from None
            raise
        if consumer.error is not None:
            raise consumer.error
        if options.creates_once:
            consumer.stop_creating()
        return consumer.consumer if isinstance(consumer, RemotePort) else consumer

    async def _run_consumer(self, consumer: RemoteConsumer) -> None:
        try:
            what = f"a consumer of {consumer.queue!r} at a member"
            if isinstance(consumer, RemotePort):
                with self._ownership.consumers.running(consumer.queue, consumer.consumer.member):
                    await run_contained(consumer.run_all, what)
            else:
                await run_contained(consumer.run, what)
        finally:
            del self._consumers[consumer]

    async def _ask_node(self, node: str, request: CheckConsumers) -> GoneConsumers:
        peer, payload, timeout_s = parse_peer_id(node), encode_admin(request), self._limits.request_timeout_s
        deadline_s = trio.current_time() + timeout_s
        link = await self._pool.get(peer, deadline_s)
        answer = await exchange(link, lambda n: encode_frame(wire.ADMIN, payload, req_id=n), deadline_s, timeout_s)
        return reply_of(request, answer)

    async def ask[R: AdminReply](
        self, peer: PeerId, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        """Send an administrative request to a member. ``on_sent`` is called when there is a link, and the request
        goes."""
        payload = encode_admin(with_peer_ids(request, self._gate.rights.resolve))
        if len(payload) > wire.ADMIN_BYTES_MAX:
            raise ValueError(f"the request has {len(payload)} bytes: at most {wire.ADMIN_BYTES_MAX}")
        timeout_s = self._pool.default_timeout_s(peer) + _wait_s(request)

        def frame(req_id: int) -> bytes:
            if on_sent is not None:
                on_sent()
            return encode_frame(wire.ADMIN, payload, req_id=req_id)

        answer = await self._broker_directory.to(peer).request(frame, timeout_s)
        try:
            return reply_of(request, answer)
        except ProtocolError as error:
            raise error if answer.error is not None else ProtocolError(f"the node {peer}: {error}") from None

    async def publish_sequenced(
        self, peer: PeerId, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        """Publish to a member's queue under a producer's own numbers; once, without another try."""
        require_host(self._gate.rights, peer, name)
        answer = await self._broker_directory.to(peer).request(
            lambda req_id: wire.encode_publish(req_id, name, *publisher, messages), self._pool.default_timeout_s(peer)
        )
        if isinstance(answer.error, QueueFullError):
            answer.error.is_about_batch = not answer.retry_after_ms
        if answer.error is not None:
            raise answer.error
        points = wire.decode_published(answer.payload) if answer.type == wire.PUBLISHED else []
        if len(points) != len(messages):
            raise ProtocolError(f"the broker returned {len(points)} ids for {len(messages)} messages")
        return [*points]

    # Reporting

    @property
    def flows(self) -> FlowCounts:
        """The producers and consumers of the node."""
        return self._ownership.flows

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counters)

    def distributed_values(self) -> dict[str, int]:
        """Return numbers on queues that are on several nodes: `QueueController.values`, and ``waiting_in_key_queue``,
        the messages whose publishers here wait for nodes that are away."""
        waiting = sum(each.waiting for each in self._distributed.values())
        return {**self.controller.values(), "waiting_in_key_queue": waiting}

    def stats(self) -> object:
        """Return the values of this moment."""
        return {
            "links_served": len(self._served),
            "consumers_served": sum(link.subscriptions for link in self._served),
            "consumers": len(self._consumers),
            "placed": self.distributed_values(),
        }


def _wait_s(request: AdminRequest[AdminReply]) -> float:
    """Return how long the broker may wait before it answers."""
    return request.wait_s if isinstance(request, ReceiveMessages) else 0.0


async def _close(consumer: Consumer) -> None:
    with trio.CancelScope(shield=True):
        await consumer.aclose()
