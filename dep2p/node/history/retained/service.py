"""The retained values of one realm. The rest of this package is loaded when the node first meets a value."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from functools import cached_property
from itertools import islice
from typing import Final, Protocol

import trio
from cachetools import FIFOCache
from msgspec import Struct

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.shared_nursery import shared_nursery
from dep2p.base.limits import Limits
from dep2p.base.topic_patterns import has_wildcard, pattern_tokens
from dep2p.calls.topics import ReaderOptions
from dep2p.errors import Dep2pError, HandlerError, NotInRealmError, PeerNotFoundError
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_names import check_topic_length
from dep2p.node.history.retained.keepers import COPIES, KEEPERS_QUERY, RETAINED, SPARE, Keepers, ValueNews
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.subscription import Subscription, SubscriptionOwner
from dep2p.node.pubsub.topic import PatternOwner
from dep2p.node.realm.membership import Membership
from dep2p.protocols.capture.wire import encode
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.rights.right_set import RightKind
from dep2p.topic_types import CatchUp, PublishResult, TopicMessage
from dep2p.types import PeerId
lazy from dep2p.node.history.capture.envelope import envelope_of
lazy from dep2p.node.history.capture.last_values import Version
lazy from dep2p.node.history.retained.asking import CopyQuestions
lazy from dep2p.node.history.retained.exchange import ValueExchange
lazy from dep2p.node.history.retained.reading import RetainedSubscription
lazy from dep2p.node.history.retained.value_copy import ValueCopy, ValueListeners
lazy from dep2p.node.history.retained.write_batches import WriteBatches
lazy from dep2p.node.history.retained.writing import SendLive, UnconfirmedValues, ValueWrite
lazy from dep2p.node.queues.broker.engine import QueueEngine
lazy from dep2p.protocols.capture import retained_wire as wire
lazy from dep2p.protocols.capture.retained_wire import KeeperRequest, PutValues, ValuesChanged, decode_keeper_request

_REQUESTS_MAX: Final = 8_192
_WRITES_MAX: Final = 128
"""More publishes wait, so that a keeper does not refuse their requests."""
_WATCHERS_MAX: Final = 16_384
_DRAIN_S: Final = 2.0
_SCOPE_NAMES_MAX: Final = 1_024


class StoreOfValues(Protocol):
    """The node's queue store."""

    @property
    def engine(self) -> "QueueEngine | None": ...
    @property
    def is_shared(self) -> bool: ...
    @property
    def is_durable(self) -> bool: ...
    async def start(self) -> None: ...


class RetainedValues:
    """Sets and reads values, and keeps them if this node is a keeper."""

    def __init__(
        self,
        membership: Membership,
        messaging: Messaging,
        pubsub: PubSub,
        store: StoreOfValues,
        limits: Limits,
        *,
        has_bootstrap: bool,
    ) -> None:
        self._keepers = Keepers(
            membership,
            messaging,
            pubsub,
            limits,
            self._perform,
            has_bootstrap=has_bootstrap,
            may_stand_alone=store.is_durable,
        )
        self._membership = membership
        self._messaging = messaging
        self._pubsub = pubsub
        self._store = store
        self._is_able = limits.retained_items_max > 0 and not store.is_shared
        self._must_keep = False
        self._serves_site = False
        self._site_scope: tuple[str, ...] = ()
        self._followed: set[str] = set()
        """The two parts of a leaf's scope: what MQTT has set, and what programs have followed since the start."""
        self.on_value: Callable[[ValueNews], bool] = lambda _news: True
        """Takes each value that this node's copy stores, and returns whether its topic is now `owed`.

        Until a broker runs, all are: its stored sessions may even need the removal of a value that the copy lacked.
        """
        self.on_replacing: Callable[[str, MessageHeaders], None] = lambda _topic, _headers: None
        """Called with the topic and headers of a received value, while `current` still has the one before."""
        self._kept: tuple[ValueCopy, ValueExchange] | None = None
        self._watchers = FIFOCache[PeerId, bool](_WATCHERS_MAX)
        """The leaves that want news. They ask again with each read, which limits the rate."""
        self._writing = trio.Semaphore(_WRITES_MAX)
        self._opening = trio.Lock()
        self._nursery: trio.Nursery | None = None

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        membership, note_change = self._membership, self._keepers.note_change
        with ExitStack() as stack:
            stack.callback(self._messaging.on_request(RETAINED, self._answer, concurrency=_REQUESTS_MAX))
            stack.callback(membership.subscribe(note_change))
            stack.callback(membership.subscribe_verified(self._keepers.note_member))
            stack.callback(membership.subscribe_rights(note_change))
            stack.callback(membership.topology.subscribe(note_change))
            stack.callback(self._unload)
            async with shared_nursery(self._serve_in):
                if self._is_able and self._records():
                    await self._open()
                task_status.started()
                while self._kept is None:
                    changed = self._keepers.changed
                    if self._should_join():
                        await run_contained(self._open, "the start of keeping retained values")
                    await changed.wait()
                await trio.sleep_forever()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    def _running(self) -> trio.Nursery:
        if self._nursery is None:
            raise NotInRealmError("this node has left the realm")
        return self._nursery

    def _engine(self) -> "QueueEngine | None":
        """A store that another node may take over at any time holds no values."""
        return None if self._store.is_shared else self._store.engine

    def _records(self) -> list[bytes]:
        engine = self._engine()
        return [] if engine is None else engine.registry.retained.setdefault(self._membership.realm_id, [])

    def _unload(self) -> None:
        if self._kept is not None:
            self._records().extend(self._kept[0].unload())

    def _should_join(self) -> bool:
        """Whether the realm has values, and this node is to fetch them. A node without a disk does so only as a hub."""
        topology, own = self._membership.topology, self._keepers.own
        if not any(map(topology.is_reachable, self._keepers.announced())):
            return False
        if self._must_keep:
            return True
        is_ranked = not topology.is_leaf if self._store.is_durable else own in islice(topology.dialable(), COPIES)
        return (
            self._is_able
            and (topology.is_hub or is_ranked)
            and self._membership.rights.allows(own, RightKind.SUBSCRIBE)
        )

    async def _open(self) -> "tuple[ValueCopy, ValueExchange]":
        async with self._opening:
            if self._kept is None:
                await self._store.start()
                listeners = ValueListeners(
                    on_stored=lambda value, source, news: exchange.pass_on(value, source, news),  # `load` calls none
                    on_value=lambda news: self.on_value(news),  # a broker may start later
                    on_late=self._tell_watchers,
                    on_replacing=lambda topic, headers: self.on_replacing(topic, headers),
                )
                copy = ValueCopy(self._keepers, self._engine(), listeners)
                with trio.CancelScope(shield=True):
                    await copy.load(self._records())
                exchange = ValueExchange(self._keepers, copy, self._running())
                self._kept = copy, exchange
                self._keepers.includes_own = True
                self._running().start_soon(run_contained, exchange.run, "the repair of retained values")
                self._announce()
            return self._kept

    def _announce(self) -> None:
        names = [">"] if self._serves_site else [">", SPARE]
        if not self._membership.topology.is_leaf and ">" in self._membership.announce(RETAINED, names):
            self._keepers.counts["announcements_failed"] += 1

    async def drain(self) -> None:
        """Give the last changes a moment to reach other keepers."""
        with trio.move_on_after(_DRAIN_S):
            while self._kept is not None and not self._kept[1].is_idle:  # noqa: ASYNC110  (once in a life)
                await trio.sleep(0.02)

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._keepers.counts)

    def stats(self) -> dict[str, int]:
        """Return the size of this node's copy; nothing if it has none."""
        return {} if self._kept is None else self._kept[0].stats()

    # For this node

    def keep(self, scope: Collection[str] = (">",)) -> None:
        """Keep the values that this node may read, even if no member can dial it. A leaf keeps those of the scope."""
        self._site_scope, was_spare, self._serves_site = tuple(scope), not self._serves_site, True
        if was_spare and self._kept is not None:
            self._announce()
        self._apply_scope()

    def _follow(self, topic: str) -> bool:
        """Add a name or pattern to what this node keeps on disk. Return False if it has no place for that."""
        if not (self._is_able and self._store.is_durable):
            return False
        if self._followed.isdisjoint((topic, ">")):
            self._followed.add(topic)
            self._apply_scope()
        return True

    def _apply_scope(self) -> None:
        scope = tuple(dict.fromkeys([*self._site_scope, *sorted(self._followed)]))
        if self._followed and (len(scope) > _SCOPE_NAMES_MAX or len("".join(scope).encode()) > wire.SCOPE_BYTES_MAX):
            scope, self._followed = (">",), {">"}
        self._keepers.scope = scope
        if self._kept is not None:
            self._kept[1].follow_scope()
        if not self._must_keep:
            self._must_keep = True
            self._membership.topology.watch(KEEPERS_QUERY)
            self._keepers.note_change()

    async def until_current(self, names: Collection[str]) -> None:
        """Wait briefly for the values of a copy that is starting, and of names that are new in a leaf's scope."""
        if self._kept is not None or self._should_join():
            with suppress(Dep2pError):  # `run` reports it
                await (self._kept or await self._open())[1].until_current(names)

    @property
    def is_filling(self) -> bool:
        """Whether this node's copy has just started, and fetches what it has missed."""
        return self._kept is not None and self._kept[1].is_filling()

    def is_confirmed(self) -> bool:
        """Whether `current` follows another keeper, or this node knows of no other."""
        keepers = self._keepers
        if self._kept is not None and self._kept[1].is_confirmed:
            return True
        return keepers.knows_no_other() or (bool(self._membership.topology.hubs()) and not keepers.announced())

    async def publish(
        self,
        topic: str,
        body: bytes,
        *,
        headers: Mapping[str, object] | None = None,
        expiry_s: float | None = None,
    ) -> PublishResult:
        """Publish a message as the value of its topic, and return when a keeper has committed it.

        Raises QueueFullError, PeerNotFoundError, StoreError, and what a publish raises.
        """

        def send_plainly(stamped: MessageHeaders) -> Awaitable[PublishResult]:
            return self._pubsub.publish(topic, body, on_no_peers="ok", headers=stamped)

        checked = NO_HEADERS if headers is None else self._pubsub.checked_headers(headers)
        write = ValueWrite(self._keepers, topic, body, checked, expiry_s, send_plainly)
        if self._writing.value:  # `acquire` would cost a turn of the loop
            self._writing.acquire_nowait()
        else:
            await self._writing.acquire()
        try:
            return await write.to_keepers(self._batches)
        finally:
            self._writing.release()
            if write.unconfirmed is not None and self._nursery is not None:
                self._unconfirmed.add(*write.unconfirmed, self._nursery)

    @cached_property
    def _batches(self) -> "WriteBatches":
        return WriteBatches(self._keepers, self._running, lambda: None if self._kept is None else self._kept[1])

    @cached_property
    def _unconfirmed(self) -> "UnconfirmedValues":
        return UnconfirmedValues(self._keepers, _WRITES_MAX)

    async def publish_locally(
        self, topic: str, body: bytes, headers: MessageHeaders, expiry_s: float | None, send: "SendLive[object]"
    ) -> None:
        """Publish with ``send``, and put the value into this node's copy. Waits for neither a member nor `flush`."""
        write = ValueWrite(self._keepers, topic, body, headers, expiry_s, send)
        await write.to_copy((self._kept or await self._open())[0])

    async def take_live(self, author: PeerId, aged: list[tuple[RpcMessage, int]]) -> None:
        """Commit the values of signed messages, given with their ages in milliseconds."""
        request = PutValues([(age_ms, envelope_of(each), each.data) for each, age_ms in aged], is_repair=True)
        try:
            await (self._kept or await self._open())[0].put(author, request, is_live=True)
        except Dep2pError:  # the next comparison brings them
            self._keepers.counts["repairs_failed"] += 1

    async def flush(self) -> None:
        """Wait until this node's copy is committed. Raises StoreError."""
        if self._kept is not None:
            await self._kept[0].flush()

    @property
    def owed(self) -> Collection[str]:
        """The topics whose values stored MQTT sessions may lack. They outlast a restart."""
        return () if self._kept is None else self._kept[0].owed

    def clear_owed(self, topic: str) -> None:
        """Remove a topic from `owed`."""
        if self._kept is not None:
            self._kept[0].clear_owed(topic)

    def version_of(self, topic: str) -> "Version | None":
        """Return the version of a topic's value or removal in this node's copy."""
        value = None if self._kept is None else self._kept[0].table.get(topic)
        return None if value is None else value.version

    def current(self, topic: str, *, with_removals: bool = False) -> list[TopicMessage]:
        """Return the values of a topic or pattern in this node's copy."""
        return [] if self._kept is None else self._kept[0].current(topic, with_removals=with_removals)

    @asynccontextmanager
    async def subscribe(self, topic: str, buffer: ReaderOptions, start: CatchUp) -> AsyncGenerator[Subscription]:
        """Read the values of a topic or pattern. Raises as a plain subscription, and PeerNotFoundError if not live."""
        pubsub, is_live = self._pubsub, start.is_live
        check_topic_length(topic, pubsub.params.topic_bytes_max)
        if has_wildcard(topic):
            pattern_tokens(topic)
        pubsub.require_subscribe(topic)
        owner: SubscriptionOwner | None = None
        async with AsyncExitStack() as stack:
            if is_live and has_wildcard(topic):
                owner = PatternOwner(pubsub.joined, topic)
            elif is_live:
                await stack.enter_async_context(await pubsub.join(topic))
                owner = pubsub.topics_by_name[topic]
            else:
                pubsub.router_trace.open_reader(stack, pubsub.router_trace.stored_reader(topic, "retained"))
                stack.callback(pubsub.router_trace.close_reader, stack)
            keeps = start.keeps and self._follow(topic)
            asking = CopyQuestions(self._keepers, topic, lambda: self._kept, self._open if keeps else None)
            values = RetainedSubscription(asking, self._running(), owner, buffer, start)
            async with pubsub.announcing(topic, values) if is_live else values:
                yield values

    # For members

    def _tell_watchers(self, topic: str) -> None:
        for peer in self._pubsub.peers(topic) if self._watchers else ():
            if self._watchers.pop(peer, False) and self._nursery is not None:
                self._nursery.start_soon(self._tell, peer)

    async def _tell(self, leaf: PeerId) -> None:
        with suppress(Dep2pError):  # it reads again when it reconnects
            await self._keepers.ask(leaf, ValuesChanged(), ValuesChanged)

    async def _answer(self, request: Request) -> bytes:
        try:
            return encode(await self._perform(request.peer, decode_keeper_request(request.body)))
        except Dep2pError as error:
            raise HandlerError(str(error)) from None

    def _require(self, peer: PeerId, kind: RightKind, topics: list[str]) -> None:
        for topic in topics if peer != self._keepers.own else ():
            if denial := self._membership.rights.denial(peer, kind, topic):
                raise denial

    async def _perform(self, peer: PeerId, request: "KeeperRequest") -> Struct:
        if isinstance(request, wire.ValuesChanged):
            self._keepers.note_change()
            return request
        if isinstance(request, wire.DescribeValues) and request.wants_news and peer != self._keepers.own:
            self._watchers[peer] = True
        if isinstance(request, wire.ReadValues):
            self._require(peer, RightKind.SUBSCRIBE, [request.topic])
        elif isinstance(request, wire.PrepareValue):
            self._require(peer, RightKind.PUBLISH, [request.topic, *(topic for topic, _ in request.more)])
        if self._kept is None:
            is_reading = isinstance(request, wire.DescribeValues | wire.ReadValues)
            if is_reading and not self._keepers.announced():
                return wire.ValuesDescribed()
            if is_reading or not (self._must_keep or (self._is_able and not self._membership.topology.is_leaf)):
                raise PeerNotFoundError(f"{self._keepers.own} keeps no retained values")
        copy, exchange = self._kept or await self._open()
        match request:
            case wire.PrepareValue():
                return copy.prepare(request)
            case wire.PutValues():
                reply = await copy.put(peer, request)
                exchange.send_winners(peer, request)
                return reply
            case wire.DescribeValues():
                await exchange.until_filled()
                return copy.describe()
            case wire.ReadValues():
                return copy.read(request)
            case wire.CompareValues():
                return await exchange.compare(peer, request)
            case wire.WantValues():
                return exchange.want(peer, request)
            case wire.FetchValues():
                return exchange.fetch(peer, request)
