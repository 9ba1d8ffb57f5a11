"""Runs this node's captures in one realm, finds those of other members, and connects readers of history to them.

The code of queues is loaded only by a node that has a capturing queue.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, lru_cache, partial
from typing import Final, Protocol
lazy import shlex

import trio
from msgspec import Struct, field
from msgspec.structs import replace

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.shared_nursery import shared_nursery
from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.base.topic_patterns import has_wildcard, includes, matcher, matches, pattern_tokens
from dep2p.calls.topics import ReaderOptions
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    HandlerError,
    NotCapturedError,
    NotInRealmError,
    QueueAccessError,
    QueueNotFoundError,
)
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain import Chain, ChainStore
from dep2p.node.history.capture.live_first import LiveFirst
from dep2p.node.history.capture.positions.crash_loops import DELIVERIES_MIN, CrashLoop, CrashLoops
from dep2p.node.history.capture.realm_clock import RealmClock
from dep2p.node.history.capture.sources import CaptureSource
from dep2p.node.history.past_rights import could_publish
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.trace_sink import IndirectReader
from dep2p.node.queues.access import Rights
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import PAGE_ROUND_TRIPS
from dep2p.node.tracing.backlogs import Backlog
from dep2p.protocols.capture.condition import AsideCondition, CaptureCondition, ChannelTrouble, DeniedCapture
from dep2p.protocols.capture.wire import (
    CAPTURE_KINDS,
    HISTORY_REQUEST,
    Capture,
    CaptureRequest,
    Compare,
    Compared,
    CopyRequest,
    FindOvertaken,
    FoundSeqs,
    HandedOver,
    HandOver,
    Open,
    ReadLog,
    RetryBegun,
    RetryFailed,
    Save,
    TakeOver,
    decode,
    decode_request,
    encode,
)
from dep2p.protocols.delivery.readers.directory import ReaderDirectory
from dep2p.protocols.delivery.readers.rows import ReaderKind
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.queues.hosts import FAILOVER_KIND
from dep2p.protocols.queues.rights import Right
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import ANSWER_MAX
from dep2p.protocols.realm.statement import GROUP_TOPIC_BYTES_MAX, TopicGroup, check_group
from dep2p.protocols.rights.right_set import RightKind, RightSet, denial_text
from dep2p.storage.losses import OnLoss
from dep2p.topic_types import CatchUp
from dep2p.types import PeerId, peer_id_from_bytes
lazy from dep2p.node.history.capture.channels.channel_heir import ChannelHeir
lazy from dep2p.node.history.capture.channels.channel_shadows import ChannelShadows, CopyMembers
lazy from dep2p.node.history.capture.index.index_file import IndexFile
lazy from dep2p.node.history.capture.positions.durable_lags import DurableLag
lazy from dep2p.node.history.capture.positions.retry_request import ask_for_retry
lazy from dep2p.node.history.capture.positions.saved_positions import PositionNote, PositionOwner
lazy from dep2p.node.history.capture.reading.context import ReaderContext
lazy from dep2p.node.history.capture.reading.reader import Reader
lazy from dep2p.node.history.capture.reading.verified import VerifiedMessages
lazy from dep2p.node.history.capture.recording.history import History
lazy from dep2p.node.history.capture.recording.recorder import Recorder
lazy from dep2p.node.history.capture.repairing.channel_order import ChannelOrders
lazy from dep2p.node.history.capture.repairing.missed_by_retention import MissedByRetention
lazy from dep2p.node.history.capture.repairing.repair import Repair, RepairContext
lazy from dep2p.node.queues.broker.engine import QueueEngine
lazy from dep2p.node.queues.broker.interfaces import CaptureHost, DurableNameAdmin
lazy from dep2p.protocols.queues.admin import CopyInfo
lazy from dep2p.protocols.queues.aging.retention import ShortHistory
lazy from dep2p.protocols.queues.queue import Queue

_logger = logging.getLogger("dep2p.queues")

CAPTURES_MAX: Final = 16
"""The most capturing queues that one node may have in one realm."""
_PATTERNS_BYTES_MAX: Final = 1_024
_REVIEW_S: Final = 2.0
"""The interval for rechecking a store that another node may take over, or a capture that could not start."""
_READS_KIND: Final = "$dep2p/capture-reads"
"""The announcement of the topics that a capturing member's programs subscribe to. Pub/sub cannot tell, since it shows
the capture as a subscriber too."""
_READS_BYTES: Final = 256
_REQUESTS_MAX: Final = 8_192
_ANSWER_S: Final = 10.0
_POLL_S: Final = 0.02

_author_of: Final = lru_cache(maxsize=4_096)(peer_id_from_bytes)


class QueueStoreOfNode(Protocol):
    """What captures need from the node's queue service: its engine, its access rights, and a place to register."""

    rights: Rights
    captures: dict[str, "CaptureHost"]

    @property
    def engine(self) -> "QueueEngine | None": ...
    @property
    def is_shared(self) -> bool: ...


class _Running(Struct):
    """The components that serve one active capturing queue."""

    recorder: "Recorder"
    history: "History"
    repair: "Repair"
    shadows: "ChannelShadows"
    heir: "ChannelHeir"
    orders: "ChannelOrders"
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    known: trio.Event = field(default_factory=trio.Event)
    """Set when the connected members know the capture, or it has ended."""


class Captures:
    """The entry point to a realm's captures, for publishers, subscriptions, the queue broker and other members'
    requests."""

    def __init__(
        self,
        membership: Membership,
        messaging: Messaging,
        pubsub: PubSub,
        store: QueueStoreOfNode,
        limits: Limits,
        outbox: ChainStore,
        on_loss: OnLoss,
    ) -> None:
        self._on_loss = on_loss
        self.clock: RealmClock = RealmClock(membership)
        self.directory: ReaderDirectory = ReaderDirectory()
        """The members' tables of readers. The realm's delivery sets it."""
        self.chain: Chain = Chain(self.clock.now_us, outbox)
        """Links this node's captured publishes to their predecessors."""
        self._membership = membership
        self._messaging = messaging
        self._pubsub = pubsub
        self._store = store
        self._limits = limits
        self._realm_id = membership.realm_id
        self.own: PeerId = membership.rights.own
        self._counts: Counter[str] = Counter()
        self.bringing_s: Callable[[PeerId, str], float] = lambda _peer, _pattern: 0.0
        """Returns the age of the oldest message that the outbox is bringing to a member's capture of a pattern."""
        self._running: dict[Queue, _Running] = {}
        self._readers: dict[Reader, None] = {}
        self._crash_loops = CrashLoops()
        self._pace = LiveFirst()
        self._reviewing = trio.Lock()
        self._needs_review = Flag(trio.Event)
        self._nursery: trio.Nursery | None = None

    @cached_property
    def _verified(self) -> "VerifiedMessages":
        return VerifiedMessages()

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run this node's capturing queues and answer members' requests for history, until cancelled."""
        serving = ExitStack()
        self._store.captures[self._realm_id] = self
        try:
            async with shared_nursery(self._serve_in):
                await self.review()
                for running in self._running.values():  # an earlier run of the node has announced these
                    running.known.set()
                # Not earlier: a reader would take a capture that is still loading for a refusal, and give up.
                serving.callback(self._messaging.on_request(HISTORY_REQUEST, self._answer, concurrency=_REQUESTS_MAX))
                task_status.started()
                while True:
                    self._needs_review.clear()
                    is_watching = self._store.is_shared or bool(self._queues())
                    with trio.move_on_after(_REVIEW_S if is_watching else math.inf):
                        await self._needs_review.wait()
                    await self._review()
                    self._compare_clocks()
        finally:
            del self._store.captures[self._realm_id]
            serving.close()

    def _compare_clocks(self) -> None:
        """Check a jump of this node's clock against the members' clocks. Expiry waits until the jump is confirmed."""
        if self._running and (engine := self._store.engine) is not None:
            for queue in self._running:
                queue.expiry.confirm(engine.wall_us(), self.clock.of_members_us)

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    async def drain(self) -> None:
        """Before a stop, save positions and write the pending messages. The captures stay announced, so publishers keep
        messages for this node."""
        for running in self._running.values():
            running.history.drain()
        async with trio.open_nursery() as nursery:
            for running in self._running.values():
                nursery.start_soon(running.history.copy.finish)
            for reader in self._readers:
                nursery.start_soon(reader.save)
            while not all(each.recorder.is_idle for each in self._running.values()):  # noqa: ASYNC110  (once in a life)
                await trio.sleep(_POLL_S)

    def counters(self) -> dict[str, int]:
        """Return the event counters of this realm's captures, such as ``messages_stored``, by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, int]:
        """Return the numbers of capturing queues here, and of subscriptions that read history."""
        return {"queues": len(self._running), "readers": len(self._readers)}

    def copies_of(self, name: str) -> "tuple[CopyInfo, ...]":
        """Return how far the local queue ``name`` lags behind each other copy; empty if it is not capturing."""
        return next((each.repair.copies() for queue, each in self._running.items() if queue.name == name), ())

    def history_fits_s(self, name: str) -> float | None:
        """Return how many seconds of history a queue of this node has room for; None if that is not known."""
        upkeep = next((each.history.upkeep for queue, each in self._running.items() if queue.name == name), None)
        return None if upkeep is None else upkeep.fits_s()

    def unindexed(self, name: str) -> int:
        """Return how many messages a queue of this node has yet to index while it builds its index."""
        return sum([each.unindexed for each in self.conditions() if each.queue == name])

    def unconfirmed(self, name: str | None = None) -> int:
        """Return how many messages of a local queue, or of all, no other copy has confirmed."""
        return sum([each.repair.unconfirmed() for queue, each in self._running.items() if name in (None, queue.name)])

    def lagging(self) -> "list[tuple[str, CopyInfo]]":
        """Return (queue name, other copy) for each reachable copy that a local queue has failed to catch up with."""
        return [(queue.name, copy) for queue, each in self._running.items() for copy in each.repair.lagging()]

    def denied(self) -> list[DeniedCapture]:
        """Return this node's capturing queues that its certificate does not allow."""
        rights = self._membership.rights.of(self.own)
        if rights is None:  # it is removed or expired, which has a finding of its own
            return []
        return [
            DeniedCapture(queue.name, lacking, tuple(rights.to_wire()))
            for queue in self._queues()
            if (lacking := _rights_lacking(rights, queue.options.capture))
        ]

    def short_histories(self) -> "list[ShortHistory]":
        """Return the queues whose bounds remove messages before the end of their retention period."""
        return [each.history.shortfall for each in self._running.values() if each.history.shortfall]

    def conditions(self) -> list[CaptureCondition]:
        """Return the health of each capturing queue of this node, for `dep2p check` and `dep2p queue info`."""
        return [each.history.condition() for each in self._running.values()]

    def channel_troubles(self) -> list[tuple[str, ChannelTrouble]]:
        """Return the problems with captures' channels that an operator should see, each with its local queue's name."""
        return [
            (queue.name, trouble)
            for queue, each in self._running.items()
            for trouble in (*each.shadows.troubles(), *each.orders.troubles(self.own))
        ]

    def durable_lags(self) -> "list[DurableLag]":
        """Return the lag of each durable name in this node's queues."""
        return [lag for each in self._running.values() for lag in each.history.lags.latest()]

    def crash_loops(self) -> list[CrashLoop]:
        """Return the subscriptions, durable names and channels here whose programs keep failing without progress."""
        found = self._crash_loops.recent()
        for queue, each in self._running.items():
            found += each.history.lags.crash_loops()
            channels = [CrashLoop(one.name, one.most_attempts(), queue.name) for one in queue.channels.values()]
            found += [one for one in channels if one.attempts >= DELIVERIES_MIN]
        return found

    def durable_waits(self) -> list[tuple[str, float]]:
        """Return the name of each durable subscription here, and the seconds that it has waited for its program."""
        return [wait for reader in self._readers if (wait := reader.waiting())]

    def backlogs(self) -> list[Backlog]:
        """List, for a trace, the durable names that are read here and have unhandled messages or keep dying.

        A name whose member is out of reach has no reader that could say so, so each copy lists what waits for it.
        """
        unhandled = (reader.backlog() for reader in self._readers)
        is_reachable = self._membership.topology.is_reachable
        absent = (
            Backlog("absent", self._realm_id, info.lag, oldest_s, PeerId(info.member), info.topic, info.name)
            for _, info, oldest_s, _ in self.durable_lags()
            if info.lag and info.member and not is_reachable(PeerId(info.member))
        )
        return [*absent, *filter(None, unhandled), *self._crash_loops.backlogs(self._realm_id)]

    def aside_conditions(self) -> list[AsideCondition]:
        """Describe the durable names that have set messages aside: those that are read here, then those of copies."""
        of_copies = (name for each in self._running.values() for name in each.history.names.aside_conditions(self.own))
        return [*filter(None, (reader.aside_condition() for reader in self._readers)), *of_copies]

    # This node's queues

    def _queues(self) -> "list[Queue]":
        engine = self._store.engine
        return (
            [] if engine is None else [each for each in engine.registry.capturing if each.namespace == self._realm_id]
        )

    def check(self, name: str, pattern: str, maker: str) -> None:
        """Validate the pattern, rights and limits for a new capturing queue.

        ``maker`` is the member that asks for it, or empty. Raises ``ValueError``, AccessDeniedError.
        """
        check_group(TopicGroup(pattern, "capture"))
        if has_wildcard(pattern):
            pattern_tokens(pattern)
        rights = self._membership.rights
        rights.require_own(RightKind.SUBSCRIBE, pattern)
        rights.require_own(RightKind.QUEUE_HOST, name)
        if maker and not rights.allows(PeerId(maker), RightKind.SUBSCRIBE, pattern):
            raise AccessDeniedError(denial_text(maker, RightKind.SUBSCRIBE, pattern))
        patterns = [pattern, *(each.options.capture for each in self._queues() if each.name != name)]
        if len(patterns) > CAPTURES_MAX or len("".join(patterns).encode()) > _PATTERNS_BYTES_MAX:
            raise ValueError(
                f"a node has at most {CAPTURES_MAX} capturing queues in a realm, whose patterns have "
                f"{_PATTERNS_BYTES_MAX} bytes together: capture a wider pattern, such as sensors.>"
            )

    def durable_names(self, name: str) -> "DurableNameAdmin":
        """Return the object that lists, resets and deletes a queue's durable names. Raises QueueNotFoundError."""
        return self._running[self._running_queue(name)].history.names

    async def retry_set_aside(self, name: str, durable: str, ids: Sequence[str] | None) -> int:
        """See `CaptureHost`."""
        queue = self._running_queue(name)
        _, note, keys = self._running[queue].history.names.chosen(durable, ids)
        if keys:
            await ask_for_retry(self, _capture_of(queue), note, keys)
        return len(keys)

    def _running_queue(self, name: str) -> "Queue":
        for queue in self._running:
            if queue.name == name:
                return queue
        raise QueueNotFoundError(f"the queue {name!r} is not capturing its topics now: run `dep2p check`")

    def shadowed_channels(self, queue: "Queue") -> "ChannelHeir | None":
        """Return the object by which ``queue`` finds and continues other copies' channels; None until it is ready."""
        return self._running[queue].heir if queue in self._running and self._membership.is_loaded else None

    def _has_copy(self, capture: Capture, peer: PeerId) -> bool:
        """Return whether another member has a capture, even if it is down or on standby for the capture's store."""
        members = self._membership
        if not members.is_loaded or peer in members.announced(capture.kind).get(capture.pattern, ()):
            return True
        return peer in members.announced(FAILOVER_KIND)

    def _count_stranded(self, queue: "Queue", count: int) -> None:
        if queue in self._running and self._running[queue].heir.strands_publishes:
            self._counts["publishes_stranded"] += count

    async def review(self) -> None:
        """Start capturing for each new capturing queue, stop for each deleted queue, and announce the result."""
        await self._review()
        self._needs_review.set()

    async def until_known(self, name: str) -> None:
        """Wait until the connected members know a queue's capture. Until then, their publishes pass a new one by."""
        for running in [each for queue, each in self._running.items() if queue.name == name]:
            await running.known.wait()

    async def _make_known(self, running: _Running) -> None:
        async with self._reviewing:  # the review that has started it also announces it
            pass
        if not running.known.is_set():
            await self._pubsub.flushes.with_all()
            running.known.set()

    async def _review(self) -> None:
        async with self._reviewing:
            queues = self._queues()
            for queue in [each for each in self._running if each not in queues]:
                self._running.pop(queue).scope.cancel()
            for queue in queues:
                if queue not in self._running:
                    try:
                        await self._start(queue)
                    except (Dep2pError, ValueError, OSError) as error:
                        if not self._counts["starts_failed"] % 100:
                            _logger.error("the queue %r cannot capture its topics: %s", queue.name, error)
                        self._counts["starts_failed"] += 1
                        self._let_workers_drain(queue)
            captures = sorted(set(map(_capture_of, queues)))
            for kind in CAPTURE_KINDS.values():
                if self._membership.announce(kind, [each.pattern for each in captures if each.kind == kind]):
                    self._counts["announcements_failed"] += 1
            topics = self._pubsub.topics_by_name.items() if captures else ()
            read = sorted(name for name, topic in topics if topic.subscriptions)
            self._membership.announce(
                _READS_KIND, read if len("".join(read)) + 24 * len(read) <= _READS_BYTES else [">"]
            )

    def _let_workers_drain(self, queue: "Queue") -> None:
        """Let the exclusive channels of a capture that cannot start deliver in the order of its log."""
        if queue.captured_logs is None and (engine := self._store.engine) is not None:
            queue.captured_logs = lambda _channel: None
            queue.wake()
            engine.changed()

    async def _start(self, queue: "Queue") -> None:
        await self.look_up(queue.options.capture)
        engine = self._store.engine
        if engine is None or await engine.loaded(queue.namespace, queue.name) is not queue:
            return
        file = await IndexFile.open(engine, queue)
        if queue.is_deleted or self._nursery is None:
            return
        on_direct = partial(self._count_stranded, queue)
        history = History(engine, queue, self._counts, self._limits.message_bytes_max, file, self._pace, on_direct)
        recorder = Recorder(engine, queue, self._pubsub, self.own, self._counts, history)
        context = RepairContext(
            self, self._pubsub, self._counts, self._other_copies, engine.wall_us, lambda: self._membership.is_loaded
        )
        members = CopyMembers(
            own=self.own,
            has_copy=partial(self._has_copy, _capture_of(queue)),
            is_up=self._membership.is_up,
            is_administrator=lambda peer: self._owner(peer, queue).is_administrator,
        )
        shadows = ChannelShadows(engine, queue, history, members)
        missed = MissedByRetention(queue, history, self._on_loss)
        repair = Repair(context, _capture_of(queue), history, recorder, shadows, missed)
        heir = ChannelHeir(engine, queue, shadows, repair.compare_now, self._on_loss)
        orders = ChannelOrders(engine, queue, history.copy, repair, self._on_loss)
        running = _Running(recorder, history, repair, shadows, heir, orders)
        tapping = ExitStack()
        tapping.enter_context(self._pubsub.joined.recording(queue.options.capture, running.recorder))
        if queue.has_blocks:
            tapping.enter_context(engine.repairs.offered(queue.partition_ids[0], history.damage.may_return))
        trace = self._pubsub.router_trace
        trace.open_reader(recorder, IndirectReader(queue.options.capture, f"the queue {queue.name}", "capture"))
        tapping.callback(trace.close_reader, recorder)
        self._running[queue] = running

        async def run() -> None:
            try:
                with tapping, running.scope:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._make_known, running)
                        nursery.start_soon(history.run)
                        nursery.start_soon(running.repair.run)
                        nursery.start_soon(running.orders.run)
                        await running.recorder.run()
            finally:
                running.known.set()
                history.drain()
                self._running.pop(queue, None)

        self._nursery.start_soon(run_contained, run, f"capturing for the queue {queue.name!r}")

    # For reliable publishes

    async def look_up(self, topic: str = "") -> None:
        """On a leaf, ask the hub which members capture topics, and watch for changes. Without a hub, the last answer
        stays in use. A full answer may leave out any copy, so those that capture ``topic`` are then asked for too."""
        membership, topology = self._membership, self._membership.topology
        for kind in CAPTURE_KINDS.values() if topology.is_leaf else ():
            topology.watch(query := MemberQuery("group", "", kind))
            if topology.hubs() and await membership.look_up(query) >= ANSWER_MAX and topic:
                await membership.look_up(MemberQuery("group", _askable(topic), kind))

    async def learn_authors(self, authors: Sequence[PeerId]) -> bool:
        """On a leaf, fetch the certificates of ``authors`` from the hub. Return False if an answer is missing."""
        admission = self._membership.admission
        await admission.need(dict.fromkeys(authors))
        return all(map(admission.knows, authors))

    def of_topic(self, topic: str) -> tuple[list[PeerId], list[str]]:
        """Return the members that capture a topic, also absent ones and this node, and their patterns."""
        found = self._captures(lambda pattern: matches(pattern, topic), with_lapsed=True)
        return list({each[0]: None for each in found}), list({each[1]: None for each in found})

    def own_captures(self) -> list[Capture]:
        """Return the captures of this node's queues, also those that cannot run now."""
        return [_capture_of(each) for each in self._queues()]

    def announced(self) -> dict[PeerId, list[Capture]]:
        """Return the captures that each member announces in its member record, and this node's running captures."""
        found: dict[PeerId, list[Capture]] = {}
        for peer, pattern, is_last_only in self._captures(bool, with_lapsed=True):
            found.setdefault(peer, []).append(Capture(pattern, is_last_only))
        return found

    def without_programs(self, topic: str) -> list[PeerId]:
        """Return the members that capture a topic, and on which no program subscribes to it."""
        announced = self._membership.announced(_READS_KIND).items()
        reading = {peer for name, peers in announced if matches(name, topic) for peer in peers}
        return [peer for peer in self.of_topic(topic)[0] if peer not in reading]

    def repairing(self, capture: Capture) -> list[PeerId]:
        """Return the members, also this node, that have the same capture and repair each other."""
        sources = self._sources(lambda pattern: pattern == capture.pattern)
        return [each.peer for each in sources if each.capture == capture]

    def _other_copies(self, capture: Capture) -> list[PeerId]:
        return [peer for peer in self.repairing(capture) if peer != self.own]

    def may_have_published(self, message: RpcMessage, stored_s: float, copy: PeerId) -> bool:
        """Return whether the author has the right to publish a message, or had it when ``copy`` says it was stored."""
        author, members = _author_of(message.author), self._membership
        if members.rights.allows(author, RightKind.PUBLISH, message.topic):
            return True
        return could_publish(members, author, message.topic, stored_s, copy)

    def was_certified(self, message: RpcMessage, stored_s: float) -> bool:
        """Return whether a certificate allowed a message when it was stored, even if this node blocks its author."""
        return self._membership.had_right(_author_of(message.author), RightKind.PUBLISH, message.topic, stored_s)

    def can_fetch(self, peer: PeerId, topic: str, holders: Sequence[PeerId]) -> bool:
        """Return whether ``peer`` can get a topic's message by repair from ``holders``, the members that have it.

        That is so if no program of the peer subscribes to the topic, and each of its captures of the topic has a copy
        among those members.
        """
        sources = self._sources(lambda pattern: matches(pattern, topic))
        groups = [set(self.repairing(each.capture)) for each in sources if each.peer == peer]
        is_repaired = all(peer in copies and not copies.isdisjoint(holders) for copies in groups)
        return is_repaired and peer != self.own and peer in self.without_programs(topic)

    async def never_answering(self, topic: str) -> list[PeerId]:
        """Return the members that only capture a topic, and so never answer a gather. A leaf asks its hub first."""
        await self.look_up(topic)
        return self.without_programs(topic)

    def _capturing(self, topic: str) -> list[_Running]:
        return [each for queue, each in self._running.items() if matches(queue.options.capture, topic)]

    def captures_here(self, topic: str) -> bool:
        """Return whether a queue of this node captures the topic."""
        return bool(self._capturing(topic))

    def captures_all(self, topics: set[str]) -> bool:
        """Return whether one queue of this node captures all these topics."""
        return any(all(map(matcher(queue.options.capture), topics)) for queue in self._running)

    async def store(
        self, messages: Sequence[RpcMessage], deadlines: Mapping[bytes, float] | None = None
    ) -> dict[bytes, Dep2pError]:
        """Commit verified messages to each local queue that captures them, with any ``deadlines`` by message id.

        Returns the first error of each message that some queue could not store, by message id.
        """
        self._pace.note_live(len(messages))
        if self._readers:
            self._verified.add(messages)
        errors: dict[bytes, Dep2pError] = {}
        topics = {message.topic for message in messages}
        for queue, each in list(self._running.items()):
            if wanted := set(filter(matcher(queue.options.capture), topics)):
                its = [message for message in messages if message.topic in wanted]
                try:
                    for first in {message.author: message for message in reversed(its)}.values():
                        await each.repair.before_storing(first)
                    await each.repair.note_gaps(its)
                    errors = await each.recorder.store(its, deadlines or {}) | errors
                except Dep2pError as error:
                    errors = {message.id: error for message in its} | errors
        return errors

    # Serving history

    async def _answer(self, request: Request) -> bytes:
        try:
            return encode(await self._perform(request.peer, decode_request(request.body)))
        except Dep2pError as error:
            raise HandlerError(str(error)) from None

    async def _perform(self, peer: PeerId, request: CaptureRequest) -> Struct:
        if isinstance(request, HandOver):
            for reader in list(self._readers):
                await reader.hand_over_for(peer, request)
            return HandedOver()
        if isinstance(request, RetryFailed):
            return RetryBegun(any(reader.retry_for(peer, request) for reader in self._readers))
        queue = self._queue_for(peer, request)
        history = self._running[queue].history
        if isinstance(request, Open):
            return await history.open(request, self._owner(peer, queue))
        if isinstance(request, Save):
            return await history.save(request, self._owner(peer, queue))
        if isinstance(request, TakeOver):
            return await self._ask_holder(request, history.positions.held_elsewhere(self._owner(peer, queue), request))
        if isinstance(request, FindOvertaken):
            return FoundSeqs(*await history.copy.paged(history.copy.index.overtaken, request.by, request.start))
        if isinstance(request, CopyRequest):
            if not self._may_capture(request.capture.pattern, peer):
                raise AccessDeniedError(f"only a member that may capture {request.capture.pattern!r} can copy it")
            shadows = self._running[queue].shadows
            reply = await history.serve_copy(peer, request)
            if isinstance(request, Compare) and isinstance(reply, Compared) and request.channels_turn is not None:
                channels = await shadows.reports(reply.end, request.channels_turn)
                bringing_us = round(self.bringing_s(peer, request.capture.pattern) * 1e6)
                return replace(reply, channels=channels, bringing_us=bringing_us)
            return reply
        page = await history.read(request)
        self._queue_for(peer, request)  # the peer may have lost its right during the wait
        return page

    async def _ask_holder(self, request: TakeOver, note: "PositionNote | None") -> HandedOver:
        """Ask the member that last saved a shared durable name to stop using it, so that the requester can take over.

        The request passes through this node because only a capturing member knows who saved the name last.
        """
        if note is None:
            return HandedOver()
        holder = CaptureSource(PeerId(note.member), request.capture)
        if holder.peer != self.own and not self.is_connected(holder):
            return HandedOver()
        passed_on = HandOver(
            capture=request.capture, topic=note.topic, durable=note.name, token=note.token, epoch=note.saved.epoch
        )
        return await self.ask(holder, passed_on, HandedOver)

    def _owner(self, peer: PeerId, queue: "Queue") -> "PositionOwner":
        is_administrator = self._membership.rights.allows(peer, RightKind.QUEUE_ADMINISTER, queue.name)
        try:
            self._store.rights.require(self._realm_id, queue.name, peer, Right.ADMINISTER)
        except QueueAccessError:
            is_administrator = peer == self.own
        return PositionOwner(peer, is_administrator, self._membership.predecessors(peer))

    def _queue_for(self, peer: PeerId, request: CaptureRequest) -> "Queue":
        if denial := self._membership.rights.denial(peer, RightKind.SUBSCRIBE, request.topic):
            raise denial
        for queue in self._running:
            if _capture_of(queue) == request.capture and includes(request.capture.pattern, request.topic):
                if peer != self.own:
                    self._store.rights.require(self._realm_id, queue.name, peer, Right.CONSUME)
                return queue
        raise QueueNotFoundError(f"no queue of {self.own} captures {request.topic[:80]!r} now")

    # Subscriptions

    def subscribe(self, topic: str, catch_up: CatchUp, reading: ReaderOptions) -> Subscription:
        """Return a subscription that begins with history. Raises ``ValueError``, AccessDeniedError."""
        if has_wildcard(topic):
            pattern_tokens(topic)
        self._pubsub.require_subscribe(topic)
        context = ReaderContext(
            self,
            self._pubsub,
            self._membership,
            self._counts,
            self._on_loss,
            self._pace,
            self._crash_loops,
            self._verified,
        )
        reader = Reader(context, self._readers, self._start_reader, topic, catch_up, reading)
        return reader.subscription

    def _start_reader(self, reader: "Reader") -> None:
        if self._nursery is None:
            raise NotInRealmError("this node has left the realm")
        self._nursery.start_soon(run_contained, reader.run, "a subscription that reads history")

    def _sources(self, is_wanted: Callable[[str], bool]) -> list[CaptureSource]:
        return [CaptureSource(peer, Capture(pattern, last)) for peer, pattern, last in self._captures(is_wanted)]

    def _captures(
        self, is_wanted: Callable[[str], bool], *, with_lapsed: bool = False
    ) -> dict[tuple[PeerId, str, bool], None]:
        """Return the member and pattern of each capture, and whether it keeps only last values."""
        found: dict[tuple[PeerId, str, bool], None] = {}
        for own in map(_capture_of, self._running):
            if is_wanted(own.pattern):
                found[self.own, own.pattern, own.is_last_only] = None
        for is_last_only, kind in CAPTURE_KINDS.items():
            for pattern, peers in self._membership.announced(kind).items():
                for peer in peers if is_wanted(pattern) else ():
                    if self._may_capture(pattern, peer, with_lapsed=with_lapsed):
                        found[peer, pattern, is_last_only] = None
        return found

    def _may_capture(self, pattern: str, peer: PeerId, *, with_lapsed: bool = False) -> bool:
        rights = self._membership.rights.of(peer)
        if rights is None and with_lapsed:
            rights = self._membership.lapsed_rights_of(peer)
        return rights is not None and not _rights_lacking(rights, pattern)

    def covering(self, topic: str) -> list[CaptureSource]:
        """Return the captures that include a topic or pattern. A member may hold back the record that announces a new
        one, so those in the tables of readers count too while no record has any."""
        return self._sources(lambda pattern: includes(pattern, topic)) or [
            CaptureSource(peer, Capture(row.filter, row.kind is ReaderKind.LAST_VALUES))
            for peer in self.directory.capturing
            for row in self.directory.get(peer).captures
            if includes(row.filter, topic) and self._membership.is_up(peer) and self._may_capture(row.filter, peer)
        ]

    def is_lapsed(self, peer: PeerId) -> bool:
        """Return whether a member's certificate has expired, and may be renewed."""
        return self._membership.lapsed_rights_of(peer) is not None

    def not_captured(self, topic: str) -> NotCapturedError:
        """Return the error for a topic or pattern that no capture includes."""
        realm = self._membership.realm.name
        captures = self._captures(lambda pattern: includes(pattern, topic), with_lapsed=True)
        if lapsed := [peer for peer, _, _ in captures if self.is_lapsed(peer)]:
            return NotCapturedError(
                f"the certificate of {lapsed[0]}, which captures {topic!r} in the realm {realm!r}, has expired: "
                "start an admin's node, which renews it"
            )
        others = sorted({each.capture.pattern for each in self._sources(bool)})[:8]
        return NotCapturedError(
            f"no member of the realm {realm!r} captures {topic!r}"
            + (f" (captured: {', '.join(map(repr, others))})" if others else "")
            + f": run `dep2p queue create history --realm {shlex.quote(realm)} --capture {shlex.quote(topic)}`"
            + ". To read values that were published with --retain, subscribe with --retained"
        )

    def is_connected(self, source: CaptureSource) -> bool:
        """Return whether the member is connected, or reported as up."""
        return self._membership.topology.is_reachable(source.peer)

    async def ask[S: Struct](self, source: CaptureSource, request: CaptureRequest, reply: type[S]) -> S:
        """Send a request to a capturing member. Raises Dep2pError."""
        if source.peer == self.own:
            own = await self._perform(self.own, request)
            assert isinstance(own, reply)
            return own
        usual_s = _ANSWER_S + (request.wait_s if isinstance(request, ReadLog) else 0.0)
        timeout_s = self._membership.topology.timeout_s(usual_s, PAGE_ROUND_TRIPS, source.peer)
        answer = await self._messaging.request_bulk(source.peer, HISTORY_REQUEST, encode(request), timeout_s=timeout_s)
        return decode(answer, reply)


def _capture_of(queue: "Queue") -> Capture:
    return Capture(queue.options.capture, queue.options.capture_last)


def _askable(topic: str) -> str:
    """Return a topic that fits into a query, or else a pattern of its first tokens."""
    if len(topic.encode()) <= GROUP_TOPIC_BYTES_MAX:
        return topic
    start = topic.encode()[: GROUP_TOPIC_BYTES_MAX - 1].decode(errors="ignore")
    return f"{start[: start.rfind('.') + 1]}>"


def _rights_lacking(rights: RightSet, pattern: str) -> tuple[str, ...]:
    """Return the further rights that a member needs to capture a pattern."""
    lacking = () if rights.allows_some(RightKind.QUEUE_HOST) else ("queue-host",)
    return lacking if rights.allows(RightKind.SUBSCRIBE, pattern) else (*lacking, f"subscribe:{pattern}")
