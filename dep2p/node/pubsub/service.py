"""Pub/sub of one network, as programs and the other services of a node call it.

`PubSub` is the front of a `RouterShell`, which owns the router and the tasks. Most of its fields are parts of that
shell, kept here for quick access. Services that are built later add `reliable` and the declared readers,
all of which stay None on the public network.

It is *new* until `run` has started, then *running*, and *ended* once `run` is cancelled, which ends all topics without
an announcement. `drain` only waits for unsent messages, and changes no state. While it runs:

- It *rests* when the router is quiet, and then skips heartbeats. Whatever gives the router work must `wake` it.
- It is *held* between `hold` and `release`, as for a full subscription that pauses, and then reads from no neighbour.

Its own state is `_waiting`, the publishes that wait for subscribers or for room. Those of one topic and origin keep the
order of their calls: a new publish takes the quick way only if none of them waits.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import trio
from trio.lowlevel import checkpoint_if_cancelled

from dep2p.base.arguments import as_bytes, check_text
from dep2p.base.concurrency.call_lines import CallLines, PlaceInLine
from dep2p.base.limits import Limits
from dep2p.base.topic_patterns import pattern_tokens
from dep2p.calls.topics import PublishOptions, ReaderOptions
from dep2p.errors import (
    Dep2pError,
    NoPeersSubscribedError,
    RateLimitedError,
)
from dep2p.gossipsub.events import (
    Event,
    SetAppScore,
    SetBlacklist,
    SetDirect,
)
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders, OwnHeader, message_headers
from dep2p.gossipsub.interest import RealmInterest
from dep2p.gossipsub.missed import PublishLog
from dep2p.gossipsub.params import RPC_OVERHEAD_BYTES, GossipParams
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.gossipsub.tracing.libp2p_events import TraceBuffer
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.node.pubsub.announcer import SubscriptionAnnouncer
from dep2p.node.pubsub.backpressure import ROOM_DEADLINE
from dep2p.node.pubsub.entry_waits import EntryWaits
from dep2p.node.pubsub.flushes import Flushes
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.local_delivery import LocalReaders
from dep2p.node.pubsub.logged import LoggedTopics
from dep2p.node.pubsub.network import PubSubNetwork
from dep2p.node.pubsub.router_shell import RouterShell
from dep2p.node.pubsub.subscription import Subscription, arguments_of
from dep2p.node.pubsub.topic import PatternOwner, SharedTopic, Topic, group_of
from dep2p.node.pubsub.trace_sink import RouterTrace, depths_of
from dep2p.node.pubsub.types import DeclaredReaders, DistantReaders, GroupReaders, ReliableTopics, TopicStatus
from dep2p.node.pubsub.validation import IN_VALIDATOR, Validation
from dep2p.node.tracing.event_log import TraceLog
from dep2p.topic_types import (
    OnNoPeers,
    PublishResult,
    TopicMessage,
)
from dep2p.traces.schema import Depth
from dep2p.types import PeerId, RealmId, Rng, peer_id_bytes

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

_SEAL_BYTES: Final = 256
"""More than sealing adds to a message."""
_LOOK_S: Final = 0.01
"""How often a publish that waits for a stream looks again. Any other subscriber that appears ends the wait too."""
_AUTHORS_OWN: Final = frozenset({OwnHeader.CAPTURED_BY, OwnHeader.LOGGED_FOR, OwnHeader.PUBLISHED_US, OwnHeader.QUEUED})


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


class PubSub:
    """Pub/sub of one realm, or of the public network. Everything but `run` may be called while `run` runs."""

    def __init__(self, host: Host, identity: Identity, limits: Limits, network: PubSubNetwork, *, rng: Rng) -> None:
        shell = self._shell = RouterShell(host, identity, limits, network, rng=rng)
        self._host = host
        self._own, self._limits, self._wire = identity.peer_id, limits, network.wire
        self._router, self._links, self._access = shell.router, shell.links, shell.access
        self._publishing, self._matching, self._holds = shell.publishing, shell.joined.matching, shell.joined.holds.by
        self._opening = shell.router.opening
        self._waiting = CallLines[PublishResult](trio.Event)
        """The publishes that wait, by topic and origin. A handle's own full subscription holds up only the others, so
        its reader must not queue behind them."""
        self.realm_id: RealmId | None = network.realm_id
        self.params: GossipParams = shell.params
        self.joined: JoinedTopics = shell.joined
        self.topics_by_name: Mapping[str, SharedTopic] = shell.joined.by_name
        self.interest: RealmInterest = shell.interest
        self.hubs: PubSubHubs = shell.hubs
        self.flushes: Flushes = shell.flushes
        self.entry_waits: EntryWaits = EntryWaits(shell.flushes, shell.counters)
        self._declared: DeclaredReaders | None = None
        self.local: LocalReaders = shell.local
        self.logged: LoggedTopics = shell.logged
        self.validators: Validation = shell.validation
        self.published: PublishLog = shell.publishing.log
        self.retaining: dict[object, list[RouterMessage]] = shell.retaining
        self.counters_by_name: Counter[str] = shell.counters
        self.traces: TraceBuffer | None = shell.traces
        self.router_trace: RouterTrace = shell.router_trace
        self.check_signature: Callable[[RouterMessage], str | None] = network.wire.check_signature
        """Returns why the signature of a message does not hold, or None."""
        self.reliable: ReliableTopics | None = None
        """Publishes reliably; None on the public network."""

    @property
    def readers(self) -> DistantReaders | None:
        """Finds the subscribers that are no neighbours; None on the public network."""
        return self._shell.readers

    @readers.setter
    def readers(self, readers: DistantReaders | None) -> None:
        self._shell.readers = readers

    @property
    def groups(self) -> GroupReaders | None:
        """Which readers of a group get a message; None on the public network."""
        return self.joined.groups

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        await self._shell.run(task_status=task_status)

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
                if publisher.has_held:  # a reader's table may be on its way
                    await self.flushes.with_all()
                while self._links.has_unsent:  # noqa: ASYNC110  (many queues; once in a life)
                    await trio.sleep(0.01)
                if self._links.has_written_messages:  # a device may be switched off next
                    await self.hubs.round_trip()
        finally:
            if unsent := publisher.pending + self._links.unsent_messages:
                logger.warning("this node stops before %d messages of topics were sent: they are lost", unsent)

    async def leave_all(self) -> None:
        """Leave every topic, and announce that to the neighbours."""
        self.joined.end_all(is_announced=True)
        await self.drain()

    def require_subscribe(self, topic: str) -> None:
        """Raises AccessDeniedError unless this node may read a topic or pattern. Called by topics."""
        if self._access is not None:
            self._access.require_subscribe(topic)

    # Topics

    async def join(self, name: str) -> Topic:
        """Join a topic, or get another handle of it.

        Raises ``ValueError`` (the name), TooManyTopicsError, or NotInRealmError when this does not run.
        """
        await trio.lowlevel.checkpoint()
        return Topic(self, self.joined.join_topic(name))

    def leave(self, state: SharedTopic) -> None:
        """Give up one handle; the last one leaves the topic or pattern."""
        self.joined.leave(state)

    def complete(self, message: RouterMessage) -> None:
        """Give a message of a realm its signature and its own proof, if it still lacks them."""
        if not message.wire and self._wire.batch_codec is not None:
            self._wire.batch_codec.encode_message(message)

    def is_neighbour(self, peer: PeerId) -> bool:
        """Whether this node exchanges topics with a peer directly."""
        return self._links.queue_of(peer) is not None

    def add_neighbour(self, peer: PeerId) -> None:
        """Exchange topics with a connected member directly."""
        self._links.add(peer)

    async def meet(self, peer: PeerId) -> None:
        """Wait until this node and a member that it has just connected to know each other's subscriptions."""
        await self.hubs.wait_until_attached(peer)
        await self.flushes.with_peer(peer)

    async def flush(self) -> None:
        """Do as `meet` for all connected members."""
        if self.hubs.is_leaf:
            async with trio.open_nursery() as nursery:
                for each in filter(self._links.neighbours.is_admitted, self._host.connections()):
                    nursery.start_soon(self.hubs.wait_until_attached, each.peer)
        await self.flushes.with_all()

    def set_leaf(self, is_leaf: bool) -> None:
        """Take the role of a leaf or give it up. A change ends the streams of all neighbours."""
        if is_leaf != self.hubs.is_leaf:
            self._links.remove_all()
            self.hubs.set_leaf(is_leaf)

    def subscribe_pattern(self, pattern: str, reading: ReaderOptions) -> Subscription:
        """Subscribe to every topic that matches a pattern, those of now and those to come: ``sensors.*.temp``,
        ``sensors.>``.

        Messages of neighbours and of this node's own programs come, each once. Entering it raises ``ValueError`` on the
        public network, and TooManyTopicsError above 32 patterns.
        """
        self.require_subscribe(pattern)
        pattern_tokens(pattern)
        named = None if reading.group is None else group_of(pattern, reading.group, self.realm_id)
        subscription = Subscription(PatternOwner(self.joined, pattern), **arguments_of(reading), group=named)
        return self.announcing(pattern, subscription)

    def announcing(self, name: str, subscription: Subscription) -> Subscription:
        """Make entering a subscription wait until the neighbours know of it. Called by topics."""
        if self.realm_id is not None:
            subscription.announcer = SubscriptionAnnouncer(self.entry_waits, self.flushes, self.joined, name)
        return subscription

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
            for state in self.topics_by_name.values()
        ]

    def topic_names(self) -> list[str]:
        """The names of the joined topics."""
        return list(self.topics_by_name)

    def depths(self) -> list[Depth]:
        """Return the queues to neighbours, for snapshots of traces."""
        return depths_of(self._links.stats())

    def has_joined(self, name: str) -> bool:
        """Whether the topic is joined, by a handle or by a pattern."""
        return name in self.topics_by_name or bool(self._matching(name))

    def peers(self, topic: str | None = None) -> list[PeerId]:
        """List the neighbours, or the known subscribers of a topic. A leaf learns some after its first call."""
        if topic is not None:
            self.hubs.watch(topic)
        return self._router.peers(topic)

    def mesh(self, topic: str) -> list[PeerId]:
        """List the neighbours with which this node exchanges every message of the topic."""
        return self._router.mesh(topic)

    def scores(self) -> dict[PeerId, float]:
        """The router's opinion of each neighbour."""
        return self._router.scores()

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

    async def publish(
        self,
        topic: str,
        body: bytes,
        *,
        wait: bool = True,
        on_no_peers: OnNoPeers = "error",
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
    ) -> PublishResult:
        """Do `publish_with`, with the options by name."""
        return await self.publish_with(topic, body, headers, PublishOptions(wait, on_no_peers), origin)

    async def publish_with(
        self,
        topic: str,
        body: bytes,
        headers: Mapping[str, object] | None,
        options: PublishOptions,
        origin: object | None = None,
    ) -> PublishResult:
        """See :meth:`dep2p.node.pubsub.topic.Topic.publish`; the topic need not be joined.

        ``origin``: the handle that publishes, whose own subscriptions do not get it; None when there is none.
        """
        if type(body) is not bytes:
            body = as_bytes(body, "the message")
        if type(topic) is not str:
            check_text(topic, "a topic name")
        checked = NO_HEADERS if headers is None else self.checked_headers(headers)
        publishing, result = self._publishing, None
        if (
            self._waiting.lines
            or self._holds
            or (self._opening and self._lacks_stream(topic, options, origin))
            or topic in self.validators.by_topic
            or (self.hubs.is_leaf and (self.hubs.is_starting or self.hubs.watch(topic)))
            or ((readers := self._shell.readers) is not None and readers.must_connect)
            or (
                self._links.pressed
                and not publishing.backpressure.fits_all(len(body) + checked.size_bytes + _SEAL_BYTES)
            )
        ):
            with self._waiting.join((topic, id(origin))) as place:
                if topic in self.validators.by_topic:
                    author = self._own if self._wire.has_signatures else None
                    await self.validators.judge_own(topic, body, author, checked)
                if options.wait and not IN_VALIDATOR.get() and ROOM_DEADLINE.get() == math.inf:
                    await self.find_subscribers(topic, options)
                    body = self.outgoing(topic, body)
                    with suppress(RateLimitedError):  # that wait is below, and keeps no order
                        result = await self._publish_in_turn(place, topic, body, options, origin, checked)
                else:
                    await self._prepare(topic, options, origin)
                    body = self.outgoing(topic, body)
        else:
            if self._access is not None:
                body = self._access.outgoing(topic, body)
            if self._shell.rests:
                self.wake()
            if (rule := options.on_no_peers) in ("error", "ok") or (
                rule == "queue" and not self._router.publisher.holds(topic)
            ):
                result = publishing.publish_at_once(topic, body, origin, checked)
        if result is None:
            return await publishing.publish(topic, body, checked, options, origin)
        if publishing.bytes_to_yield > 0:
            await checkpoint_if_cancelled()
        else:
            await publishing.let_writers_run()
        return result

    async def _publish_in_turn(
        self,
        place: PlaceInLine[PublishResult],
        topic: str,
        data: bytes,
        options: PublishOptions,
        origin: object | None,
        headers: MessageHeaders,
    ) -> PublishResult:
        """Publish after the earlier calls, once local subscriptions and the neighbours' queues have room."""
        backpressure, size = self._publishing.backpressure, len(data) + headers.size_bytes

        def attempt() -> PublishResult | None:
            if self._is_paused(topic, origin) or backpressure.blocks(topic, size):
                return None
            if self._lacks_stream(topic, options, origin):
                return None
            if self._shell.rests:
                self.wake()
            return self._publishing.publish_now(topic, data, options, origin, headers)

        async def wait_for_room() -> None:
            await self._wait_for_stream(topic, options, origin)
            await self._wait_for_local_readers(topic, origin)
            await backpressure.wait_for_space(topic, size)

        return await place.perform(attempt, wait_for_room)

    def try_publish(
        self, topic: str, body: bytes, options: PublishOptions, origin: object | None, headers: MessageHeaders
    ) -> PublishResult | None:
        """Do `publish` with checked arguments, or return None, with nothing done, if it might have to wait or yield.

        Called by the daemon.
        """
        if self._holds or self.hubs.is_leaf or ((readers := self._shell.readers) is not None and readers.must_connect):
            return None
        if self._links.pressed or self._publishing.bytes_to_yield <= 0 or topic in self.validators.by_topic:
            return None
        if self._waiting.lines or (self._opening and self._lacks_stream(topic, options, origin)):
            return None
        for state in self._matching(topic):
            if any(map(len, state.subscriptions)):  # its reader needs a turn, or a small buffer would overflow
                return None
        if self._access is not None:
            body = self._access.outgoing(topic, body)
        if self._shell.rests:
            self.wake()
        try:
            return self._publishing.publish_now(topic, body, options, origin, headers)
        except RateLimitedError:
            return None

    async def _prepare(self, topic: str, options: PublishOptions, origin: object | None) -> None:
        """Find the subscribers of a topic, and wait for those of this node that pause publishers."""
        if options.wait:
            await self.find_subscribers(topic, options)
            await self._wait_for_stream(topic, options, origin)
            await self._wait_for_local_readers(topic, origin)
            return
        self.hubs.watch(topic)
        if self._lacks_stream(topic, options, origin):
            self.counters_by_name["publishes_refused_no_peers"] += 1
            raise NoPeersSubscribedError(
                f"the subscribers of {topic!r} are still connecting: nothing was sent. wait=True waits for them, and "
                'on_no_peers="queue" keeps the message for them'
            )

    def _lacks_stream(self, topic: str, options: PublishOptions, origin: object | None) -> bool:
        """Whether a publish must raise if the streams that are still opening fail."""
        if not self._opening or options.on_no_peers != "error" or self.joined.has_local_readers(topic, origin):
            return False
        return self._links.is_running and self._router.publisher.lacks_stream(topic, trio.current_time())

    async def _wait_for_stream(self, topic: str, options: PublishOptions, origin: object | None) -> None:
        """A stream opens or fails within `Limits.stream_open_timeout_s`."""
        while self._lacks_stream(topic, options, origin):  # noqa: ASYNC110
            await trio.sleep(_LOOK_S)

    async def find_subscribers(self, topic: str, options: PublishOptions) -> None:
        """Wait for the connections and answers that a publish needs. Called by the MQTT broker too."""
        if options.on_no_peers == "queue" and self.hubs.is_leaf and self._declared is not None:
            self.hubs.watch(topic)  # both answers take one round trip
            await self._declared.learn(topic)
        if self.hubs.is_starting:
            self.hubs.watch(topic)
            await self.hubs.wait_while_starting()
            with trio.move_on_at(ROOM_DEADLINE.get()):  # without an answer, the hub gets the message anyway
                await self.hubs.learn(topic)
        if self.hubs.is_leaf and self.hubs.watch(topic) and options.on_no_peers != "ok":
            await self.hubs.learn(topic)
        if self.readers is not None and self.readers.must_connect:
            await self.readers.connect(topic)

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
        publishing, options, end = self._publishing, PublishOptions(on_no_peers=on_no_peers), 0
        while (start := end) < len(topics):
            topic, end = topics[start], start + 1
            if end < len(topics) and self._router.publisher.run_end(topics, start, end + 1) > end:
                with suppress(Dep2pError, ValueError):  # nothing was sent, and `publish` finds the message at fault
                    await self._prepare(topic, options, origin)
                    await publishing.wait_for_run(topic)
                    by_name = self.readers is not None and self.readers.has_announced
                    end = publishing.run_end(topics, bodies, headers, start, by_name=by_name)
                    run = slice(start, end)
                    if end - start > 1 and self._publish_run(topics[run], bodies[run], headers[run], options, origin):
                        await publishing.pause_after_run(end - start if self._matching(topic) else 0)
                        continue
            for index in range(start, end):
                try:
                    await self.publish_with(topics[index], bodies[index], headers[index], options, origin)
                except (Dep2pError, ValueError) as error:
                    failed[index] = error.with_traceback(None)
        return failed

    def _publish_run(
        self,
        topics: Sequence[str],
        bodies: Sequence[bytes],
        headers: Sequence[MessageHeaders],
        options: PublishOptions,
        origin: object | None,
    ) -> bool:
        """Publish messages with the same routes. Returns False, with nothing done, if they must go one by one."""
        if self._access is None or topics[0] in self.validators.by_topic or not all([one.is_plain for one in headers]):
            return False
        if self._waiting.lines and any((topic, id(origin)) in self._waiting.lines for topic in topics):
            return False
        if options.on_no_peers == "queue" and any(map(self._router.publisher.holds, dict.fromkeys(topics))):
            return False
        readers = self.joined.local_readers(topics[0], origin)
        size_bytes = sum(map(len, bodies)) + sum([each.size_bytes for each in headers]) if readers else 0
        if not all(one.has_ample_room(len(bodies), size_bytes) for one in readers):
            return False
        self.wake()
        needs_peers = options.on_no_peers != "ok" and not (readers and options.on_no_peers == "error")
        data = self._access.outgoing_all(topics, bodies)
        messages = self._publishing.publish_run(topics, data, headers, needs_peers=needs_peers)
        if messages and self._matching(topics[0]):
            self.local.deliver_own_run(messages, bodies, readers, origin)
        return bool(messages)

    def hold_queued_by(self, declared: DeclaredReaders) -> None:
        """Keep queued publishes from subscribers that do not read. Call `release_queued` when the readers change."""
        self._declared = declared
        self._router.publisher.is_unread = declared.is_unread
        self._router.publisher.may_be_read = declared.may_be_read

    def release_queued(self) -> None:
        """Send the queued publishes whose topics have a reader now."""
        self._router.publisher.marked.clear()
        for topic in list(self.joined.unclaimed.topics):  # another member's reader would take their successors
            if self._router.peers(topic) and not self._router.publisher.is_unread(topic):
                self.joined.unclaimed.claim(topic)
        if self._router.publisher.pending:
            self.wake()
            now = trio.current_time()
            self._shell.perform(self._router.publisher.release(now), now)

    def outgoing(self, topic: str, body: bytes) -> bytes:
        """Return the payload of a local publish. Raises AccessDeniedError, SealedContentError. Called by the log."""
        return body if self._access is None else self._access.outgoing(topic, body)

    def checked_headers(self, headers: Mapping[str, object]) -> MessageHeaders:
        """Check and encode headers for a publish. Raises ``ValueError``, `WrongTypeError`."""
        if isinstance(headers, MessageHeaders) and OwnHeader.RETAIN in headers.own:
            stamp = headers.own[OwnHeader.RETAIN]  # a received message's stamp must not be passed on
            return headers if type(stamp) is int and self.retaining.get(stamp) == [] else message_headers(headers)
        # A program that republishes a received message's headers must not pass on its author's receivers or time.
        if isinstance(headers, MessageHeaders) and _AUTHORS_OWN.isdisjoint(headers.own):
            return headers
        return message_headers(headers, bytes_max=self._limits.headers_bytes_max)

    def deliver_local(self, message: RouterMessage, origin: object | None) -> int:
        """Give a publish of ``origin`` to the other subscriptions of this node; return their number."""
        return self.local.deliver_local(message, origin)

    def _is_paused(self, topic: str, origin: object | None) -> bool:
        if not self._holds:
            return False
        has_full_reader = any(one.holds_publishers for one in self.joined.local_readers(topic, origin))
        return has_full_reader or any(recorder in self._holds for recorder in self.joined.recorders_of(topic))

    async def _wait_for_local_readers(self, topic: str, origin: object | None) -> None:
        """Until no subscription with the policy "pause" is full. One that is full holds this network: see `hold`."""
        while self._is_paused(topic, origin):
            self.counters_by_name["publishes_delayed_local_reader"] += 1
            await self.joined.holds.released.park()

    # The router

    def handle(self, event: Event) -> None:
        """Give the router an event, and perform its effects."""
        self._shell.handle(event)

    def wake(self) -> None:
        """Resume the heartbeats."""
        self._shell.wake()

    def receive(self, peer: PeerId, payload: bytes, *, is_old: bool = False) -> int:
        """Take one RPC of a neighbour, and return its cost."""
        return self._shell.receive(peer, payload, is_old=is_old)

    def hold(self, who: object) -> None:
        """Take nothing from any neighbour until `release`."""
        self.joined.holds.hold(who)

    def release(self, who: object) -> None:
        """End the hold of ``who``."""
        self.joined.holds.release(who)

    def public_message(self, message: RouterMessage, peer: PeerId | None, now: float) -> TopicMessage:
        """Return a message in the form for apps. ``now``: when it came, on trio's clock. Raises SealedContentError."""
        return self.local.public_message(message, peer, now)

    def trace_to(self, log: TraceLog | None) -> None:
        """Give the router's events to a node's trace; None ends that."""
        self.router_trace.to(log)
        for name, state in self.topics_by_name.items():
            self.router_trace.watch(name, state.subscriptions)

    def has_seen(self, message_id: bytes) -> bool:
        """Whether a message was taken, or judged, within the time that the node remembers."""
        return self._router.has_seen(message_id)

    def seen_at_s(self, message_id: bytes) -> float | None:
        """Return when a message came, on trio's clock; None when the node does not remember it."""
        return self._router.seen_at_s(message_id)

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
        """Describe some neighbours that this node throttles or ignores, and some that ignore it."""
        return self._shell.problems()

    def stats(self) -> dict[str, object]:
        """The present state: topics, how full the bounded parts are, and each neighbour's queue."""
        return {
            "topics": self.topics(),
            "groups": {} if self.groups is None else self.groups.stats(),
            "sizes": self._router.sizes(),
            "validating": len(self.validators),
            "is_held": self._links.is_held,
            "peers": self._links.stats(),
        }
