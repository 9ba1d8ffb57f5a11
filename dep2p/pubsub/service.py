"""Pub/sub of one network: the shell around the router. It performs effects and decides nothing about them."""

import logging
from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final, Unpack

import trio
from trio.lowlevel import checkpoint_if_cancelled

from dep2p.base.aliases.hooks import OldKeywords, given_body, has_old_names, reads_old_keywords
from dep2p.base.arguments import as_bytes, check_text
from dep2p.base.concurrency.deadlines import DeadlineTimer
from dep2p.base.limits import Limits
from dep2p.base.loading.loggers import RenamedLogger
from dep2p.base.seams import time
from dep2p.errors import (
    Dep2pError,
    TooManyTopicsError,
)
from dep2p.gossipsub.effects import (
    Deliver,
    Effect,
    Lane,
    PublishAccepted,
    Send,
    Validate,
)
from dep2p.gossipsub.events import (
    Event,
    Join,
    JoinMatching,
    Leave,
    Malformed,
    SendDropped,
    SetAppScore,
    SetBlacklist,
    SetDirect,
    SetHub,
    Verdict,
)
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders, OwnHeader, message_headers
from dep2p.gossipsub.interest import RealmInterest
from dep2p.gossipsub.missed import PublishLog
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX, RPC_OVERHEAD_BYTES, GossipParams
from dep2p.gossipsub.patterns import has_wildcard, pattern_tokens
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import IHave, Rpc
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.gossipsub.signing.policy import MessageSigning
from dep2p.gossipsub.topic_types import (
    BUFFER_BYTES,
    BUFFER_ITEMS,
    GiveAnswer,
    OnFull,
    OnNoPeers,
    PublishResult,
    TopicMessage,
)
from dep2p.gossipsub.tracing.libp2p_events import TRACE_TYPES, TraceBuffer
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.protocols.realm.statement import TopicGroup
from dep2p.pubsub.access import TopicAccess
from dep2p.pubsub.hubs import PubSubHubs
from dep2p.pubsub.joined_topics import JoinedTopics
from dep2p.pubsub.local_delivery import LocalReaders
from dep2p.pubsub.logged import LoggedTopics
from dep2p.pubsub.network import PubSubNetwork, within_limits
from dep2p.pubsub.peer_effects import PeerEffects
from dep2p.pubsub.peer_links import PeerTurns, PubSubLinks
from dep2p.pubsub.publisher import Publishing
from dep2p.pubsub.rpc_receiver import RpcReceiver
from dep2p.pubsub.rpc_sender import RpcSender
from dep2p.pubsub.subscription import Subscription
from dep2p.pubsub.topic import PatternOwner, SharedTopic, Topic, TopicRecorder, group_of
from dep2p.pubsub.trace_sink import RouterTrace, depths_of
from dep2p.pubsub.types import DistantReaders, GroupReaders, ProgramOutcomes, ReliableTopics, TopicStatus
from dep2p.pubsub.validation import Validation
from dep2p.traces.schema import Depth
from dep2p.tracing.event_log import TraceLog
from dep2p.types import PeerId, RealmId, Rng, peer_id_bytes

logger: logging.Logger = RenamedLogger("dep2p.pubsub", formerly="dep2p.io")

_REST_S: Final = 300.0
"""Seconds between the heartbeats of a quiet router, which only free memory."""
_LISTS_OF_READERS: Final = frozenset({OwnHeader.CAPTURED_BY, OwnHeader.LOGGED_FOR})
_PUBLIC_LINE: Final = PeerId("peers of public pub/sub")
"""The one queue in which all strangers wait for a turn among the members, since their number is unlimited."""


def params_from(limits: Limits) -> GossipParams:
    """Return the router's parameters for the node's limits."""
    sent_bytes = limits.message_bytes_max + 1_024 + RPC_OVERHEAD_BYTES
    return GossipParams(
        message_bytes_max=limits.message_bytes_max,
        rpc_bytes_max=max(1_064_960, sent_bytes),
        publish_rate_per_s=limits.pubsub_publish_per_s,
        publish_burst=max(1, limits.pubsub_publish_burst),
        topics_max=max(1, limits.pubsub_topics_max),
        # The shell applies backpressure much earlier; these only limit what one huge RPC may contain.
        validation_max=8_192,
        validation_per_topic_max=8_192,
    )


@has_old_names
class PubSub:
    """Pub/sub of one realm, or of the public network. Everything but `run` may be called while `run` runs."""

    def __init__(self, host: Host, identity: Identity, limits: Limits, network: PubSubNetwork, *, rng: Rng) -> None:
        wire, tracing = network.wire, network.options.tracing
        params = within_limits(network.params, limits)
        self.realm_id: RealmId | None = network.realm_id
        self.params = params
        self._own = identity.peer_id
        self._limits = limits
        self._wire = wire
        self.counters_by_name: Counter[str] = Counter()
        self.traces: TraceBuffer | None = TraceBuffer(limits.pubsub_trace_items_max) if tracing else None
        access = self._access = (
            None if network.gate is None else TopicAccess(network.gate, self.counters_by_name, network)
        )
        may_read = None if access is None else access.may_read
        self._router = Router(
            identity.peer_id,
            peer_id_bytes(identity.peer_id),
            params=params,
            signing=MessageSigning(
                compose=wire.codec.compose,
                seqno_start=network.first_seqno or time.time_ns(),
                policy=wire.policy,
                is_external=True,
                compose_with_headers=wire.compose_with_headers,
            ),
            rng=rng,
            now=trio.current_time(),
            options=replace(network.options, record_of=host.signed_record, may_read=may_read),
        )
        self.hubs: PubSubHubs = PubSubHubs(self._router, self.handle, network.uplink, is_leaf=network.options.is_leaf)
        self._rests = False
        self._trace = RouterTrace(self._router, self.traces, self.realm_id)
        self._joined = JoinedTopics(params.topic_bytes_max)
        self._topics, self._matching = self._joined.by_name, self._joined.matching
        self.held_topics: int = 0
        """The number of topics that have a handle."""
        self.retaining: dict[object, list[RouterMessage]] = {}
        """By stamp, the retained publishes in progress. Each list gets the message."""
        self.check_signature: Callable[[RouterMessage], str | None] = wire.check_signature
        """Returns why the signature of a message does not hold, or None."""
        self._timer = DeadlineTimer(self._on_time)
        self._bursts_at_s = float("-inf")
        self._holds: dict[object, None] = {}
        self._released = trio.lowlevel.ParkingLot()
        self.outcomes: ProgramOutcomes | None = None
        """None on the public network."""
        self.interest: RealmInterest = self._router.make_interest()
        self.on_heard: Callable[[SharedTopic, bytes, int, int], None] | None = None
        """Called with the author, the first number and the count of messages that came from a neighbour."""
        self.readers: DistantReaders | None = None
        """None on the public network."""
        self.reliable: ReliableTopics | None = None
        """Publishes reliably; None on the public network."""
        self.groups: GroupReaders | None = None
        """Which readers of a group get a message; None on the public network."""
        self.give_answer: GiveAnswer | None = None
        """Sends answers to authors that wait for some; None on the public network."""
        self._links = PubSubLinks(
            self,
            host,
            network.neighbours,
            wire,
            limits,
            self.counters_by_name,
            PeerTurns(network.fairness, _PUBLIC_LINE if network.realm_id is None else None),
        )
        self._peer_effects = PeerEffects(host, self._links, self.hubs)
        self._sending = RpcSender(self._links, wire, self._send_dropped)
        self._send = self._sending.send
        self._publishing = Publishing(self, self._router, self._links, limits, params, self._sending, self._trace)
        self._local = LocalReaders(self, self._joined, self._links, self._publishing.backpressure, access, self._trace)
        self.published: PublishLog = self._publishing.log
        self.logged: LoggedTopics = LoggedTopics(self, self._router, self._publishing, self._matching, self._own)
        self._validation = Validation(
            self,
            self.counters_by_name,
            wire.check_signature,
            lambda message, peer: self.public_message(message, peer, trio.current_time()),
            items_max=limits.pubsub_validating_max,
            on_held=self._hold_for_validation,
            access=access,
        )
        self._receiver = RpcReceiver(self, self._router, self._links, self._validation, access, self._matching)
        if access is not None:
            access.rights.subscribe(self._on_rights)  # both end with the realm

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._validation.run)
                nursery.start_soon(self._timer.run)
                self.schedule_deadline()
                await self._links.run(nursery, task_status=task_status)
        finally:
            for state in list(self._topics.values()):
                self._forget(state)

    async def drain(self) -> None:
        """Wait until published messages have gone to the transport, or from a leaf to its hub.

        Waits at most ``Limits.drain_timeout_s``, and logs a warning if that leaves messages unsent.
        """
        publisher = self._router.publisher
        try:
            with trio.move_on_after(self._limits.drain_timeout_s):
                if publisher.pending:
                    await self.hubs.wait_while_starting()
                    await self.hubs.round_trip()
                while self._links.has_unsent:  # noqa: ASYNC110  (many queues; once in a life)
                    await trio.sleep(0.01)
                if self._links.has_written_messages:  # a device may be switched off next
                    await self.hubs.round_trip()
        finally:
            if unsent := publisher.pending + self._links.unsent_messages:
                logger.warning("this node stops before %d messages of topics were sent: they are lost", unsent)

    async def leave_all(self) -> None:
        """Leave every topic, and announce that to the neighbours."""
        for state in list(self._topics.values()):
            self._forget(state)
            self.handle(Leave(state.name))
        await self.drain()

    def _on_time(self, now: float) -> float | None:
        has_beaten = not self._rests
        self.wake()
        self.perform(self._router.on_deadline(now), now)
        if now >= self._bursts_at_s:
            self._bursts_at_s = now + self.params.heartbeat_interval_s
            self._local.wall_offset_s = time.time() - now
            self._announce_bursts()
            self._validation.review_early(now)
        self._rests = has_beaten and self._router.is_quiet
        return now + _REST_S if self._rests else self._router.next_deadline()

    def wake(self) -> None:
        """Resume the heartbeats. Call it before the router gets an event."""
        if self._rests:
            self._rests, now = False, trio.current_time()
            self._local.wall_offset_s = time.time() - now
            self._router.resume(now)
            self.schedule_deadline()

    def _on_rights(self) -> None:
        self.wake()
        now = trio.current_time()
        self.perform(self._router.review_readers(now), now)
        self._validation.rights_changed()
        if self._access is not None:
            if self._access.take_own_change() and self.hubs.is_hub:
                self.handle(SetHub(True))
            self._access.end_denied((name, one) for name, topic in self._topics.items() for one in topic.subscriptions)

    def require_subscribe(self, topic: str) -> None:
        """Raises AccessDeniedError unless this node may read a topic or pattern. Called by topics."""
        if self._access is not None:
            self._access.require_subscribe(topic)

    def _announce_bursts(self) -> None:
        """Announce messages that neighbours may have dropped, since mesh peers get no gossip."""
        for peer, by_topic in self._links.take_bursts():
            self.counters_by_name["bursts_announced"] += 1
            for topic, ids in by_topic.items():
                self._send(Send((peer,), Rpc(ihave=(IHave(topic, tuple(ids)),)), Lane.GOSSIP))

    def schedule_deadline(self) -> None:
        """Schedule the router's deadline, which may be earlier now."""
        deadline = self._router.next_deadline()
        if deadline is not None:
            self._timer.schedule(deadline)

    # Topics

    async def join(self, name: str) -> Topic:
        """Join a topic, or get another handle of it.

        Raises ``ValueError`` (the name), TooManyTopicsError, or NotInRealmError when this does not run.
        """
        await trio.lowlevel.checkpoint()
        return Topic(self, self._join(name))

    def _join(self, name: str) -> SharedTopic:
        state = self._topics.get(name)
        if state is None or state.is_pattern:  # the router refuses the name of a pattern
            if self.realm_id is not None and self.held_topics >= ANNOUNCED_TOPICS_MAX:
                raise TooManyTopicsError(
                    f"this node is in {self.held_topics} topics of the realm, the most that its neighbours track: "
                    "leave one, or subscribe to a pattern such as sensors.*.temp"
                )
            self.handle(Join(name))
            state = self._joined.add(SharedTopic(self, name))
            self.held_topics += 1
            self._review_readers()
        state.handles += 1
        return state

    def join_name(self, name: str) -> SharedTopic:
        """Join a topic or pattern until `leave`. Raises as `join`."""
        return self.join_pattern(name) if has_wildcard(name) else self._join(name)

    @contextmanager
    def recording(self, name: str, recorder: TopicRecorder) -> Generator[None, None, None]:
        """Give the messages of a topic or pattern to a recorder, which may `hold` the network. Raises as `join`."""
        state = self.join_name(name)
        state.activity.taps[recorder], self._joined.recorders[recorder] = recorder, name
        try:
            yield
        finally:
            del state.activity.taps[recorder], self._joined.recorders[recorder]
            self.leave(state)

    def complete(self, message: RouterMessage) -> None:
        """Give a message of a realm its signature and its own proof, if it still lacks them."""
        if not message.wire and self._wire.batch_codec is not None:
            self._wire.batch_codec.encode_message(message)

    def join_pattern(self, pattern: str) -> SharedTopic:
        """Join a pattern, or count another holder. Raises ``ValueError``, TooManyTopicsError."""
        state = self._topics.get(pattern)
        if state is None or not state.is_pattern:
            self.handle(JoinMatching(pattern))
            state = self._joined.add(SharedTopic(self, pattern, is_pattern=True))
            self._review_readers()
        state.handles += 1
        return state

    def leave(self, state: SharedTopic) -> None:
        """Give up one handle; the last one leaves the topic or pattern."""
        state.handles -= 1
        if state.handles == 0 and self._topics.get(state.name) is state:
            self._validation.by_topic.pop(state.name, None)
            self.handle(Leave(state.name))
            self._forget(state)

    def _forget(self, state: SharedTopic) -> None:
        self._joined.remove(state)
        if not state.is_pattern:
            self.held_topics -= 1
        state.end()
        self._review_readers()

    def _review_readers(self) -> None:
        if self.readers is not None:
            self.readers.review()

    def hubs_changed(self) -> None:
        """Act on a report or a role, or the loss of a neighbour. Called by the receiver and the links."""
        self.hubs.changed()
        self.interest.on_change()
        self._review_readers()

    def is_neighbour(self, peer: PeerId) -> bool:
        """Whether this node exchanges topics with a peer directly."""
        return self._links.queue_of(peer) is not None

    def add_neighbour(self, peer: PeerId) -> None:
        """Exchange topics with a connected member directly."""
        self._links.add(peer)

    @property
    def topics_by_name(self) -> Mapping[str, SharedTopic]:
        """The joined topics and patterns."""
        return self._topics

    def subscribe_pattern(
        self,
        pattern: str,
        *,
        buffer_items: int = BUFFER_ITEMS,
        buffer_bytes: int = BUFFER_BYTES,
        on_full: OnFull = "drop_oldest",
        group: str | None = None,
    ) -> Subscription:
        """Subscribe to every topic that matches a pattern, those of now and those to come: ``sensors.*.temp``,
        ``sensors.>``. The other arguments are those of :meth:`dep2p.pubsub.topic.Topic.subscribe`.

        Messages of neighbours and of this node's own programs come, each once. Entering it raises ``ValueError`` on the
        public network, and TooManyTopicsError above 32 patterns.
        """
        self.require_subscribe(pattern)
        pattern_tokens(pattern)
        named = None if group is None else group_of(pattern, group, self.realm_id)
        return Subscription(PatternOwner(self, pattern), buffer_items, buffer_bytes, on_full, group=named)

    def topics(self) -> list[TopicStatus]:
        """The joined topics and patterns, in the order of joining."""
        return [
            TopicStatus(
                state.name,
                self.realm_id,
                peers=len(self._router.peers(state.name)),
                mesh=len(self._router.mesh(state.name)),
                subscriptions=len(state.subscriptions),
                buffered_items=sum(len(one) for one in state.subscriptions),
                by_pattern=state.is_pattern,
            )
            for state in self._topics.values()
        ]

    def topic_names(self) -> list[str]:
        """The names of the joined topics."""
        return list(self._topics)

    def depths(self) -> list[Depth]:
        """Return the queues to neighbours, for snapshots of traces."""
        return depths_of(self._links.stats())

    def has_joined(self, name: str) -> bool:
        """Whether the topic is joined, by a handle or by a pattern."""
        return name in self._topics or bool(self._matching(name))

    def has_handle(self, name: str) -> bool:
        """Whether a handle holds the topic."""
        state = self._topics.get(name)
        return state is not None and not state.is_pattern

    def peers(self, topic: str | None = None) -> list[PeerId]:
        """List the neighbours, or the known subscribers of a topic. A leaf learns some after its first call."""
        if topic is not None:
            self.hubs.watch(topic)
        return self._router.peers(topic)

    def subscribers_of(self, name: str) -> Collection[PeerId]:
        """Return the known subscribers of exactly this topic or pattern."""
        return self._router.subscribers_of(name)

    def absent_subscribers(self, topic: str, ttl_s: float = 0.0) -> list[PeerId]:
        """List the members that subscribed to a topic until they disconnected, a short time or ``ttl_s`` ago."""
        return self._router.absent_subscribers(topic, trio.current_time(), ttl_s)

    async def expected_readers(self, topic: str) -> list[PeerId]:
        """List the other members that should get a message: also absent ones. Raises RequestTimeoutError."""
        return self.peers(topic) if self.readers is None else await self.readers.expected(topic)

    async def wait_until_reading(self) -> None:
        """Wait while a full subscription or the validation holds the neighbours back."""
        await trio.lowlevel.checkpoint()
        while self._holds:
            await self._released.park()

    def mesh(self, topic: str) -> list[PeerId]:
        """List the neighbours with which this node exchanges every message of the topic."""
        return self._router.mesh(topic)

    def scores(self) -> dict[PeerId, float]:
        """The router's opinion of each neighbour."""
        return self._router.scores()

    @property
    def validators(self) -> Validation:
        return self._validation

    def set_direct(self, peer: PeerId, direct: bool = True) -> None:
        """Always send everything to a peer, and keep connected to it; or end that."""
        self.handle(SetDirect(peer, direct))

    def block(self, peer: PeerId, blocked: bool = True) -> None:
        """Take nothing from a peer, neither as neighbour nor as author; unblocked, it has to connect again."""
        self.handle(SetBlacklist(peer, peer_id_bytes(peer), blocked))

    def set_app_score(self, peer: PeerId, value: float) -> None:
        """Set the app's own opinion of a neighbour, a part of its score (P5)."""
        self.handle(SetAppScore(peer, value))

    # Publishing

    @reads_old_keywords
    async def publish(
        self,
        topic: str,
        body: bytes,
        *,
        wait: bool = True,
        on_no_peers: OnNoPeers = "error",
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
        **old: Unpack[OldKeywords],
    ) -> PublishResult:
        """See :meth:`dep2p.pubsub.topic.Topic.publish`; the topic need not be joined.

        ``origin``: the handle that publishes, whose own subscriptions do not get it; None when there is none.
        """
        if type(body) is not bytes or old:
            body = as_bytes(given_body(PubSub.publish, body, old), "the message")
        if type(topic) is not str:
            check_text(topic, "a topic name")
        checked = NO_HEADERS if headers is None else self.checked_headers(headers)
        if topic in self._validation.by_topic:
            author = self._own if self._wire.has_signatures else None
            await self._validation.judge_own(topic, body, author, checked)
        if self._holds or self.hubs.is_leaf or (self.readers is not None and self.readers.must_connect):
            await self._prepare(topic, wait, on_no_peers, origin)
        if self._access is not None:
            body = self._access.outgoing(topic, body)
        if self._rests:
            self.wake()
        publishing = self._publishing
        if on_no_peers in ("error", "queue", "ok"):
            if (result := publishing.publish_at_once(topic, body, origin, checked)) is not None:
                if publishing.bytes_to_yield > 0:
                    await checkpoint_if_cancelled()
                else:
                    await publishing.let_writers_run()
                return result
        return await publishing.publish(topic, body, wait=wait, on_no_peers=on_no_peers, origin=origin, headers=checked)

    def try_publish(
        self, topic: str, body: bytes, on_no_peers: OnNoPeers, origin: object | None, headers: MessageHeaders
    ) -> PublishResult | None:
        """Do `publish` with checked arguments, or return None, with nothing done, if it might have to wait or yield.

        Called by the daemon.
        """
        if self._holds or self.hubs.is_leaf or (self.readers is not None and self.readers.must_connect):
            return None
        if self._links.pressed or self._publishing.bytes_to_yield <= 0 or topic in self._validation.by_topic:
            return None
        for state in self._matching(topic):
            if any(map(len, state.subscriptions)):  # its reader needs a turn, or a small buffer would overflow
                return None
        if self._access is not None:
            body = self._access.outgoing(topic, body)
        if self._rests:
            self.wake()
        return self._publishing.try_publish(topic, body, on_no_peers, origin, headers)

    async def _prepare(self, topic: str, wait: bool, on_no_peers: OnNoPeers, origin: object | None) -> None:
        """Find the subscribers of a topic, and wait for those of this node that pause publishers."""
        if wait and self.hubs.is_starting:
            self.hubs.watch(topic)
            await self.hubs.wait_while_starting()
            await self.hubs.learn(topic)
        if self.hubs.is_leaf and self.hubs.watch(topic) and wait and on_no_peers != "ok":
            await self.hubs.learn(topic)
        if wait and self.readers is not None and self.readers.must_connect:
            await self.readers.connect(topic)
        if wait and self._holds:
            await self._wait_for_local_readers(topic, origin)

    async def publish_batch(
        self,
        topics: Sequence[str],
        bodies: Sequence[bytes],
        headers: Sequence[MessageHeaders],
        *,
        on_no_peers: OnNoPeers = "error",
        origin: object | None = None,
    ) -> dict[int, Dep2pError | ValueError]:
        """`publish` each message in order, and return the errors by index. One that fails does not stop the others."""
        failed: dict[int, Dep2pError | ValueError] = {}
        publishing, end = self._publishing, 0
        while (start := end) < len(topics):
            topic, end = topics[start], start + 1
            if end < len(topics) and self._router.publisher.run_end(topics, start, end + 1) > end:
                with suppress(Dep2pError, ValueError):  # nothing was sent, and `publish` finds the message at fault
                    await self._prepare(topic, True, on_no_peers, origin)
                    await publishing.wait_for_run(topic)
                    by_name = self.readers is not None and self.readers.has_announced
                    end = publishing.run_end(topics, bodies, headers, start, by_name=by_name)
                    run = slice(start, end)
                    if end - start > 1 and self._publish_run(
                        topics[run], bodies[run], headers[run], on_no_peers, origin
                    ):
                        await publishing.pause_after_run(end - start if self._matching(topic) else 0)
                        continue
            for index in range(start, end):
                try:
                    await self.publish(
                        topics[index], bodies[index], on_no_peers=on_no_peers, origin=origin, headers=headers[index]
                    )
                except (Dep2pError, ValueError) as error:
                    failed[index] = error.with_traceback(None)
        return failed

    def _publish_run(
        self,
        topics: Sequence[str],
        bodies: Sequence[bytes],
        headers: Sequence[MessageHeaders],
        on_no_peers: OnNoPeers,
        origin: object | None,
    ) -> bool:
        """Publish messages with the same routes. Returns False, with nothing done, if they must go one by one."""
        if self._access is None or topics[0] in self._validation.by_topic or not all([one.is_plain for one in headers]):
            return False
        readers = self._joined.local_readers(topics[0], origin)
        size_bytes = sum(map(len, bodies)) + sum([each.size_bytes for each in headers]) if readers else 0
        if not all(one.has_ample_room(len(bodies), size_bytes) for one in readers):
            return False
        self.wake()
        needs_peers = on_no_peers != "ok" and not (readers and on_no_peers == "error")
        data = self._access.outgoing_all(topics, bodies)
        messages = self._publishing.publish_run(topics, data, headers, needs_peers=needs_peers)
        if messages and self._matching(topics[0]):
            self._local.deliver_own_run(messages, bodies, readers, origin)
        return bool(messages)

    def outgoing(self, topic: str, body: bytes) -> bytes:
        """Return the payload of an own publish. Raises AccessDeniedError, SealedContentError. Called by the log."""
        return body if self._access is None else self._access.outgoing(topic, body)

    def checked_headers(self, headers: Mapping[str, object]) -> MessageHeaders:
        """Check and encode headers for a publish. Raises ``ValueError``, `WrongTypeError`."""
        if isinstance(headers, MessageHeaders) and OwnHeader.RETAIN in headers.own:
            stamp = headers.own[OwnHeader.RETAIN]  # a received message's stamp must not be passed on
            return headers if type(stamp) is int and self.retaining.get(stamp) == [] else message_headers(headers)
        # A program that republishes a received message's headers must not pass on its author's list of receivers.
        if isinstance(headers, MessageHeaders) and _LISTS_OF_READERS.isdisjoint(headers.own):
            return headers
        return message_headers(headers, bytes_max=self._limits.headers_bytes_max)

    def deliver_local(self, message: RouterMessage, origin: object | None) -> int:
        """Give a publish of ``origin`` to the other subscriptions of this node; return their number."""
        return self._local.deliver_local(message, origin)

    def has_local_readers(self, topic: str, origin: object | None) -> bool:
        """Whether a subscription or a recorder of this node gets what ``origin`` publishes to the topic."""
        return bool(self._joined.local_readers(topic, origin) or self._joined.recorders_of(topic))

    async def _wait_for_local_readers(self, topic: str, origin: object | None) -> None:
        """Until no subscription with the policy "pause" is full. One that is full holds this network: see `hold`."""
        while any(one.holds_publishers for one in self._joined.local_readers(topic, origin)) or any(
            recorder in self._holds for recorder in self._joined.recorders_of(topic)
        ):
            self.counters_by_name["publishes_delayed_local_reader"] += 1
            await self._released.park()

    def space_found(self) -> None:
        """Act on a queue that has shrunk. Called by the links."""
        self._publishing.backpressure.space_found()

    def received_all(self) -> None:
        """Act on the last RPC of one read. Called by the links."""
        self._sending.flush()

    # From neighbours

    def receive(self, peer: PeerId, payload: bytes, *, is_old: bool = False) -> int:
        """Take one RPC; ``is_old``: on a stream that another one has replaced. Called by the links.

        Returns its cost; see `Rpc.work`.
        """
        if self._rests:
            self.wake()
        return self._receiver.receive(peer, payload, is_old)

    def receive_series(self, peer: PeerId, payloads: deque[bytes], *, is_old: bool) -> int:
        """See :meth:`RpcReceiver.receive_series`. Called by the links."""
        self.wake()
        return self._receiver.receive_series(peer, payloads, is_old)

    def malformed(self, peer: PeerId, detail: str) -> None:
        """Act on bytes that are no RPC. Called by the links."""
        self.counters_by_name["rpcs_malformed"] += 1
        self.handle(Malformed(peer, detail))

    def judged(self, ticket: int, verdict: Verdict) -> None:
        """Take a verdict of the validation."""
        now = trio.current_time()
        self.perform(self._router.verdict(ticket, verdict, now), now)

    def prolong(self, ticket: int) -> None:
        """Let a message wait for its verdict without a timeout. Called by the validation."""
        self._router.inbound.prolong(ticket)

    def hold(self, who: object) -> None:
        """Take nothing from any neighbour until `release`."""
        if not self._holds:
            self.counters_by_name["receiving_paused"] += 1
            self._receiver.note_busy(self.params)
        self._holds[who] = None
        self._links.is_held = True

    def _hold_for_validation(self, held: bool) -> None:
        if held:
            self.hold(self._validation)
        else:
            self.release(self._validation)

    def release(self, who: object) -> None:
        """End the hold of ``who``."""
        self._holds.pop(who, None)
        self._released.unpark_all()
        if not self._holds and self._links.is_held:
            self._links.is_held = False
            self._links.process_waiting()

    def public_message(self, message: RouterMessage, peer: PeerId | None, now: float) -> TopicMessage:
        """Return a message in the form for apps. ``now``: when it came, on trio's clock. Raises SealedContentError."""
        return self._local.public_message(message, peer, now)

    def deliver_all(
        self, messages: Sequence[RouterMessage], bodies: list[bytes], peer: PeerId, now: float, is_plain: bool
    ) -> None:
        """Deliver a run with the same routes, whose opened payloads are ``bodies``. Called by the receiver."""
        self._local.deliver_all(messages, bodies, peer, now, is_plain)

    # Effects

    def handle(self, event: Event) -> None:
        """Give the router an event, and perform its effects."""
        self.wake()
        now = trio.current_time()
        self.perform(self._router.handle(event, now), now)

    def perform(self, effects: list[Effect], now: float) -> None:
        """Perform effects of the router."""
        trace = self._trace
        traced = trace.kinds
        if traced:
            trace.enter()
        for effect in effects:
            kind = type(effect)
            if kind in traced:
                trace.pending += (effect, now)
                if len(trace.pending) >= trace.pending_max:
                    trace.flush()
            if kind is Send:
                self._send(effect)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            elif kind is Deliver:
                self._local.deliver(effect, now)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            elif kind is Validate:
                self._validate(effect)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            elif kind is PublishAccepted:
                self._publishing.published = effect  # type: ignore[assignment]  # pyright: ignore[reportAttributeAccessIssue]
            elif kind not in TRACE_TYPES:
                self._peer_effects.perform(effect)

    @property
    def router_trace(self) -> RouterTrace:
        """The trace of this network, for readers that the router does not feed."""
        return self._trace

    def trace_to(self, log: TraceLog | None) -> None:
        """Give the router's events to a node's trace; None ends that."""
        self._trace.to(log)
        for name, state in self._topics.items():
            self._trace.watch(name, state.subscriptions)

    def _send_dropped(self, peer: PeerId, rpc: Rpc, lane: Lane) -> None:
        self.counters_by_name[f"rpcs_dropped_{lane.name.lower()}_queue_full"] += 1
        if lane == Lane.MESSAGE:
            self.counters_by_name["messages_dropped_queue_full"] += len(rpc.messages)
            if self._publishing.dropping is not None:
                self._publishing.dropping[peer] = None
        self.handle(SendDropped(peer, rpc))

    def gossip_dropped(self, peer: PeerId, rpc: Rpc) -> None:
        """Act on gossip that made room for a message. Called by the queues."""
        self._send_dropped(peer, rpc, Lane.GOSSIP)

    def _validate(self, validate: Validate) -> None:
        message = validate.message
        if self._wire.check_now(message) is not None:
            self.counters_by_name["rejected_invalid_mac"] += 1
            self.judged(validate.ticket, Verdict.BAD_SIGNATURE)
            return
        has_signature = self._wire.has_signatures and validate.authenticate
        self._validation.put(validate.ticket, message, validate.peer, has_signature=has_signature)

    def has_seen(self, message_id: bytes) -> bool:
        """Whether a message was taken, or judged, within the time that the node remembers."""
        return self._router.has_seen(message_id)

    def seen_at_s(self, message_id: bytes) -> float | None:
        """Return when a message came, on trio's clock; None when the node does not remember it."""
        return self._router.seen_at_s(message_id)

    def has_subscription(self, topic: str) -> bool:
        """Whether this node has a subscription to the topic, or to a pattern that matches it."""
        return any(state.subscriptions for state in self._matching(topic))

    def is_joined_by_program(self, topic: str) -> bool:
        """Whether anything but a viewer has joined the topic, or a pattern that matches it."""
        return any(state.handles > state.viewers for state in self._matching(topic))

    def join_group(self, group: TopicGroup) -> None:
        """Read in a group. Raises ``ValueError`` when this node reads in too many. Called by subscriptions."""
        if self.groups is not None:
            self.groups.join(group)

    def leave_group(self, group: TopicGroup) -> None:
        """End one reading in a group. Called by subscriptions."""
        if self.groups is not None:
            self.groups.leave(group)

    def subscription_opened(self, topic: str) -> None:
        """Report that an app reads the topic. Called by subscriptions."""
        if self._trace.log is not None:
            self._trace.watch(topic, self._topics[topic].subscriptions)
        if self.outcomes is not None:
            self.outcomes.subscriptions_changed(topic, has_new=True)

    def subscription_closed(self, topic: str) -> None:
        """Report that an app reads the topic no longer. Called by subscriptions."""
        if self.outcomes is not None:
            self.outcomes.subscriptions_changed(topic, has_new=False)

    def message_handled(self, *message_ids: bytes) -> None:
        """Report that an app came back for the next message. Called by subscriptions."""
        if self.outcomes is not None:
            self.outcomes.handled(message_ids)

    def message_failed(self, message_id: bytes, reason: str) -> None:
        """Report that an app's handler has failed. Called by subscriptions."""
        if self.outcomes is not None:
            self.outcomes.failed(message_id, reason)

    def message_returned(self, message_id: bytes) -> None:
        """Report that an app is gone, and has not handled a message. Called by subscriptions."""
        if self.outcomes is not None:
            self.outcomes.unread(message_id)

    def count_lagged(self, policy: OnFull) -> None:
        """Count a lag. Called by subscriptions."""
        self.counters_by_name[f"messages_dropped_buffer_full_{policy}"] += 1

    # Counts

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name; each drop has its reason in its name."""
        total = dict(self.counters_by_name)
        for name, count in self._router.counters().items():
            total["router_" + name.replace(": ", "_").replace(" ", "_")] = count
        total.update(self._links.write_counts())
        if self.traces is not None:
            total["trace_events_dropped_buffer_full"] = self.traces.dropped
        return total

    def problems(self) -> tuple[str, ...]:
        """Say of which neighbours nothing is read for now, and why; at most eight."""
        return self._links.problems()

    def stats(self) -> dict[str, object]:
        """The present state: topics, how full the bounded parts are, and each neighbour's queue."""
        return {
            "topics": self.topics(),
            "groups": {} if self.groups is None else self.groups.stats(),
            "sizes": self._router.sizes(),
            "validating": len(self._validation),
            "is_held": self._links.is_held,
            "peers": self._links.stats(),
        }
