"""The ways of one router's trace events: a buffer inside the process, the node's trace, both or neither."""

import itertools
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import trio
from cachetools import FIFOCache

from dep2p.gossipsub.effects import Deliver, Effect, Send
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.tracing.libp2p_events import TRACE_TYPES, DeliverMessage, TraceBuffer
from dep2p.node.pubsub.peer_links import NeighbourStats
from dep2p.node.pubsub.subscription import Subscription, program_name
from dep2p.node.tracing.event_log import PENDING_MAX, LocalDelivery, TraceLog
from dep2p.traces.schema import NOT_ACCEPTED, PUBLIC_REALM, Depth, DiscardEvent, HoldEvent, ReaderEvent
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.types import PeerId, RealmId

_AT_ONCE: Final = 2
_UNREAD_MAX: Final = 65_536
_TRACED_MAX: Final = 4_096


class ReaderTrace:
    """The events of one subscription: its start, its end, and each message that its program did not get."""

    def __init__(self, log: TraceLog, realm: str, topic: str, consumer: str) -> None:
        self._log = log
        self._realm = realm
        self._topic = topic
        self._consumer = consumer
        self.group: str | None = None

    def changed(self, state: str, group: str | None = None) -> None:
        """Record that the subscription is ``open`` or ``closed``."""
        log, t = self._log, self._log.t_us()
        log.put_state(ReaderEvent(V, log.node, 0, t, self._topic, self._consumer, state, group, realm=self._realm))

    def took_job(self, message_id: bytes, topic: str) -> None:
        """Record that a message which all workers' nodes get has fallen to this one."""
        log = self._log
        if log.is_sampled(message_id):
            log.put(HoldEvent(V, log.node, 0, log.t_us(), message_id, topic, "shared", log.node, realm=self._realm))

    def discarded(self, message_id: bytes, topic: str, reason: str) -> None:
        """Record a message that the subscription dropped."""
        log = self._log
        if log.is_sampled(message_id):
            t = log.t_us()
            log.put(DiscardEvent(V, log.node, 0, t, message_id, topic, self._consumer, reason, realm=self._realm))


class IndirectReader(NamedTuple):
    """A reader that is no `Subscription`, with the fields of its `ReaderEvent`."""

    topic: str
    consumer: str
    side: str


class RouterTrace:
    """The trace of one pub/sub network's router.

    The code that performs an effect of one of `kinds` calls `enter`, and adds the effect and the time to `pending`. At
    `pending_max` entries it calls `flush`.
    """

    def __init__(self, router: Router, buffer: TraceBuffer | None, realm_id: RealmId | None) -> None:
        self.realm: str = realm_id or PUBLIC_REALM
        self._numbers = itertools.count(1)
        self._readers: dict[Hashable, IndirectReader] = {}
        self._is_removed = False
        self._unread: FIFOCache[bytes, PeerId] = FIFOCache(_UNREAD_MAX)
        """The sender of each reliable message that has come while it had no reader here, by the message's id."""
        self._first_way: FIFOCache[bytes, Hashable] = FIFOCache(_TRACED_MAX)
        """The way by which each recent message first came past the router, by the message's id."""
        self._router = router
        self._buffer = buffer
        self.log: TraceLog | None = None
        self.kinds: Mapping[type, int] = TRACE_TYPES if buffer is not None else {}
        self.pending: list[Effect | LocalDelivery | RpcMessage | float] = []
        self.pending_max: int = _AT_ONCE
        self.flush: Callable[[], None] = self._flush
        self.share_of: Callable[[str, Subscription], str | None] = lambda _topic, _subscription: None
        """Names the group for which alone a subscription reads, although it is not a member itself."""

    def to(self, log: TraceLog | None) -> None:
        """Give the router's events to a node's trace, which begins with the present state; None ends that."""
        self.log = log
        self._unread.clear()
        keeps = self._buffer is not None
        rpcs = log is not None and log.rpcs
        state = self._router.trace(on=keeps or log is not None, rpcs=keeps or rpcs, implied=keeps)
        self.pending, self.pending_max, self.flush = [], _AT_ONCE, self._flush
        self.kinds = TRACE_TYPES if keeps else {}
        if log is not None:
            if not keeps:
                self.pending, self.pending_max, self.flush = log.pending, PENDING_MAX, log.flush
                self.kinds = {**TRACE_TYPES, Deliver: 0, **({Send: 0} if rpcs else {})}
            now = trio.current_time()
            log.enter(self.realm)
            for event in state:
                log.pubsub(event, now)
            for key in self._readers:
                self.reader_changed(key, "open")

    def mesh(self, topic: str, *, is_leaf: bool) -> list[str]:
        """Return the peers for a snapshot: those that GRAFTs have added, or a leaf's hubs."""
        return list(self._router.mesh(topic) if is_leaf else self._router.grafted(topic))

    def stored_reader(self, topic: str, side: str) -> IndirectReader:
        """Name the caller as a reader of ``history`` or of ``retained`` values."""
        return IndirectReader(topic, f"#{next(self._numbers)} {program_name()}", side)

    def open_reader(self, key: Hashable, reader: IndirectReader) -> None:
        """Record a reader, now and in each later trace, until `close_reader`."""
        if self._readers.setdefault(key, reader) is reader:
            self.reader_changed(key, "open")

    def close_reader(self, key: Hashable) -> None:
        """Record the end of a reader, if it is open."""
        self.reader_changed(key, "closed")
        self._readers.pop(key, None)

    def reader_changed(self, key: Hashable, state: str, reason: str | None = None) -> None:
        """Record an event of an open reader."""
        if (log := self.log) is not None and key in self._readers and not self._is_removed:
            (topic, consumer, side), t = self._readers[key], log.t_us()
            log.put_state(
                ReaderEvent(V, log.node, 0, t, topic, consumer, state, reason=reason, side=side, realm=self.realm)
            )

    def set_removed(self, is_removed: bool, subscriptions: Iterable[tuple[str, Subscription]]) -> None:
        """Record all readers as closed while this node is removed from its realm, since nothing is due at them."""
        if is_removed == self._is_removed:
            return
        self._is_removed = False
        for key in self._readers:
            self.reader_changed(key, "closed" if is_removed else "open")
        self._is_removed = is_removed
        for topic, one in subscriptions:
            self.unwatch(one)
            self.watch(topic, [one])

    def enter(self) -> None:
        """Tell the node's trace that the next events are of this network."""
        if self.log is not None:
            self.log.enter(self.realm)

    def watch(self, topic: str, subscriptions: Iterable[Subscription]) -> None:
        """Trace the subscriptions to a topic or pattern that are not traced yet; without a trace, end their tracing."""
        for one in subscriptions:
            if self.log is None:
                one.trace = None
            elif one.trace is None and not self._is_removed:
                one.trace = trace = ReaderTrace(self.log, self.realm, topic, f"#{next(self._numbers)} {one.task_name}")
                trace.group = self.share_of(topic, one) if one.group is None else one.group.group
                trace.changed("open", trace.group)

    def unwatch(self, subscription: Subscription) -> None:
        """Record a subscription as closed, although it stays."""
        if subscription.trace is not None:
            subscription.trace.changed("closed")
            subscription.trace = None

    def published(self, message: RpcMessage, now: float) -> None:
        """Record a publish for which the router has made no effect."""
        log = self.log
        if log is not None:
            if log.realm is not self.realm:
                log.enter(self.realm)
            log.published(message, now)

    def _flush(self) -> None:
        """Give the pending events to both."""
        (event, now) = self.pending
        self.pending.clear()
        if self.log is not None:
            self.log.pubsub(event, now)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        if self._buffer is not None:
            self._buffer.put(event, now)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

    def delivered_locally(self, message: RpcMessage, readers: int, now: float) -> None:
        """Record that subscriptions of this node's other programs got a message of this node."""
        if self.log is not None:
            self.log.enter(self.realm)
            self.log.pubsub(LocalDelivery(message, readers), now)

    def delivered_all(self, messages: Sequence[RpcMessage], sender: PeerId, now: float, is_plain: bool) -> None:
        """Record the delivery of a whole batch. With a buffer the router has made these events."""
        if self.log is not None and self._buffer is None:
            self.log.enter(self.realm)
            self.log.delivered_all(messages, sender, now, is_plain=is_plain)

    def delivered_directly(self, message: RpcMessage, sender: PeerId, way: Hashable = None) -> None:
        """Record a message that came past the router: otherwise it would count as lost.

        A node may rightly get one message in several ways: for its programs (None), as the job of each group, and from
        another copy of a capture. So only what comes again in the first ``way`` is recorded again, as a repeat.
        """
        if self.log is not None and self._first_way.setdefault(message.id, way) == way:
            self._unread.pop(message.id, None)
            self.log.enter(self.realm)
            bare = RpcMessage(message.id, b"", b"", message.topic, message.data)
            self.log.pubsub(DeliverMessage(bare, sender), trio.current_time())

    def came_unread(self, message_id: bytes, sender: PeerId) -> None:
        """Put off the event of a delivery until `given`, because the message's program may never return."""
        if message_id not in self._first_way:
            self._unread[message_id] = sender

    def given(self, message: RpcMessage) -> None:
        """Record the delivery of a message that a program gets now, if it had no reader when it came."""
        if self.log is not None and (sender := self._unread.get(message.id)) is not None:
            self.delivered_directly(message, sender)

    def not_accepted(self, message_id: bytes, topic: str) -> None:
        """Record that the outbox could not store a message whose publish is recorded."""
        if self.log is not None:
            ReaderTrace(self.log, self.realm, topic, "the outbox").discarded(message_id, topic, NOT_ACCEPTED)

    def captured(self, queue: str, messages: Iterable[RpcMessage], points: Iterable[tuple[int, int]]) -> None:
        """Record the partition and the position at which a capturing queue has stored each message."""
        if (log := self.log) is None:
            return
        for message, (partition, position) in zip(messages, points, strict=True):
            if log.is_sampled(message.id):
                event = HoldEvent(V, log.node, 0, log.t_us(), message.id, message.topic, "captured", realm=self.realm)
                event.queue, event.partition, event.position = queue, partition, position
                log.put(event)

    def not_captured(self, consumer: str, messages: Iterable[RpcMessage]) -> None:
        """Record messages that a capturing queue has refused."""
        if self.log is not None:
            for each in messages:
                ReaderTrace(self.log, self.realm, each.topic, consumer).discarded(each.id, each.topic, "not captured")


def depths_of(neighbours: Sequence[NeighbourStats]) -> list[Depth]:
    """Return the depth of each neighbour's queue that is not empty, for snapshots."""
    return [Depth(f"peer:{one.peer}", one.queued_items, one.queued_bytes) for one in neighbours if one.queued_items]
