"""The shell around the router of one network: it feeds the router events and time, and performs its effects."""

import logging
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

import trio

from dep2p.base.concurrency.deadlines import DeadlineTimer
from dep2p.base.limits import Limits
from dep2p.base.seams import time
from dep2p.errors import (
    ProtocolError,
)
from dep2p.gossipsub.effects import (
    Deliver,
    Dial,
    Disconnect,
    Effect,
    HoldPeer,
    Lane,
    MeshesInUse,
    OpenStream,
    PublishAccepted,
    PublishExpired,
    PublishNotQueued,
    ResetStream,
    Send,
    Validate,
)
from dep2p.gossipsub.events import (
    Event,
    Malformed,
    SendDropped,
    SetHub,
    Verdict,
)
from dep2p.gossipsub.interest import RealmInterest
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.reasons import MISUSES
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import IHave, PeerInfo, Rpc
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.gossipsub.signing.policy import MessageSigning
from dep2p.gossipsub.tracing.libp2p_events import TRACE_TYPES, TraceBuffer
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.node.pubsub.access import TopicAccess
from dep2p.node.pubsub.backpressure import ReadingHolds
from dep2p.node.pubsub.flushes import Flushes
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.local_delivery import LocalReaders
from dep2p.node.pubsub.logged import LoggedTopics
from dep2p.node.pubsub.network import PubSubNetwork, within_limits
from dep2p.node.pubsub.peer_links import PeerTurns, PubSubLinks
from dep2p.node.pubsub.publisher import Publishing
from dep2p.node.pubsub.rpc_receiver import RpcReceiver
from dep2p.node.pubsub.rpc_sender import RpcSender
from dep2p.node.pubsub.send_queue import PeerQueue
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.node.pubsub.types import DistantReaders
from dep2p.node.pubsub.validation import Validation
from dep2p.node.pubsub.wire_formats import OversizedRpcs
from dep2p.types import PeerId, RealmId, Rng, parse_peer_id, peer_id_bytes, peer_id_from_bytes

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

_REST_S: Final = 300.0
"""Seconds between the heartbeats of a quiet router, which only free memory."""
_PUBLIC_LINE: Final = PeerId("peers of public pub/sub")
"""The one queue in which all strangers wait for a turn among the members, since their number is unlimited."""
_NAMED_TTL_S: Final = 600.0
_NAMED_MAX: Final = 8
_GRAYLISTED: Final = (
    "is graylisted, so this node drops the plain publishes that come from it: it has sent forged or malformed "
    "messages, or published some that a validator here rejects. Correct that member, or the validator"
)
_GRAYLISTED_BY: Final = (
    "has graylisted this node, and drops the plain publishes that come from it. Check whether a validator there "
    "rejects what this node publishes"
)


class RouterShell:
    """Builds the parts of a network, and connects them to the router. It decides nothing about the effects."""

    def __init__(self, host: Host, identity: Identity, limits: Limits, network: PubSubNetwork, *, rng: Rng) -> None:
        wire, tracing = network.wire, network.options.tracing
        params = within_limits(network.params, limits)
        self.realm_id: RealmId | None = network.realm_id
        self.params: GossipParams = params
        self._host = host
        self._unnoticed_s = 2 * limits.liveness_interval_s + limits.liveness_timeout_s
        self._wire = wire
        self.counters: Counter[str] = Counter()
        self.traces: TraceBuffer | None = TraceBuffer(limits.pubsub_trace_items_max) if tracing else None
        access = None if network.gate is None else TopicAccess(network.gate, self.counters, network)
        self.access: TopicAccess | None = access
        may_read = None if access is None else access.may_read
        self.router: Router = Router(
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
        self.router.publisher.unix_s = time.time
        self.hubs: PubSubHubs = PubSubHubs(self.router, self.handle, network.uplink, is_leaf=network.options.is_leaf)
        self.interest: RealmInterest = self.router.make_interest()
        self.readers: DistantReaders | None = None
        self.retaining: dict[object, list[RouterMessage]] = {}
        """By stamp, the retained publishes in progress. Each list gets the message."""
        self.router_trace: RouterTrace = RouterTrace(self.router, self.traces, self.realm_id)
        self.router_trace.set_removed(access is not None and access.is_removed, ())
        self.rests: bool = False
        self._timer = DeadlineTimer(self._on_time)
        self._bursts_at_s = float("-inf")
        turns = PeerTurns(network.fairness, _PUBLIC_LINE if network.realm_id is None else None)
        self.links: PubSubLinks = PubSubLinks(self, host, network.neighbours, wire, limits, self.counters, turns)
        holds = ReadingHolds(self.links, lambda: self._receiver.note_busy(params))
        self.joined: JoinedTopics = JoinedTopics(self, holds, params, self.counters)
        self._sending = RpcSender(self.links, wire, self._send_dropped)
        self._send = self._sending.send
        self.flushes: Flushes = Flushes(self.links, self.interest, network.uplink, self._send)
        self.publishing: Publishing = Publishing(
            self, self.router, self.links, limits, params, self._sending, self.router_trace
        )
        self.local: LocalReaders = LocalReaders(
            self, self.joined, self.links, self.publishing.backpressure, access, self.router_trace
        )
        self.logged: LoggedTopics = LoggedTopics(
            self, self.router, self.publishing, self.joined.matching, identity.peer_id
        )
        self.validation: Validation = Validation(
            self,
            self.counters,
            wire.check_signature,
            self.local,
            items_max=limits.pubsub_validating_max,
            on_held=lambda is_held: (holds.hold if is_held else holds.release)(self.validation),
            access=access,
        )
        self.router.inbound.has_validators = self.validation.by_topic.__contains__
        self._receiver: RpcReceiver = RpcReceiver(
            self, self.router, self.links, self.validation, access, self.joined.matching
        )
        if access is not None:
            access.rights.subscribe(self._on_rights)  # both end with the realm

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.validation.run)
                nursery.start_soon(self._timer.run)
                self.schedule_deadline()
                await self.links.run(nursery, task_status=task_status)
        finally:
            self.joined.end_all(is_announced=False)

    def problems(self) -> tuple[str, ...]:
        """Describe some neighbours that this node throttles or ignores, and some that ignore it."""
        return (
            *self.links.problems(),
            *(f"{peer} {_GRAYLISTED}" for peer in self.router.graylisted()[:_NAMED_MAX]),
            *(f"{peer} {_GRAYLISTED_BY}" for peer in self.router.graylisted_by()[:_NAMED_MAX]),
        )

    # Time

    def _on_time(self, now: float) -> float | None:
        has_beaten = not self.rests
        self.wake()
        self.perform(self.router.on_deadline(now), now)
        if now >= self._bursts_at_s:
            self._bursts_at_s = now + self.params.heartbeat_interval_s
            self.local.wall_offset_s = time.time() - now
            self._announce_bursts()
            self.validation.review_early(now)
        self.rests = has_beaten and self.router.is_quiet
        return now + _REST_S if self.rests else self.router.next_deadline()

    def wake(self) -> None:
        """Resume the heartbeats. Call it before the router gets an event."""
        if self.rests:
            self.rests, now = False, trio.current_time()
            self.local.wall_offset_s = time.time() - now
            self.router.resume(now)
            self.schedule_deadline()

    def _announce_bursts(self) -> None:
        """Announce messages that neighbours may have dropped, since mesh peers get no gossip."""
        for peer, by_topic in self.links.take_bursts():
            self.counters["bursts_announced"] += 1
            # All topics share an RPC, since a peer reads the IHAVE of only ten in a heartbeat.
            rpc = Rpc(ihave=tuple(IHave(topic, tuple(ids)) for topic, ids in by_topic.items()))
            # As gossip, it would wait for the end of the burst, when the message cache may have dropped the messages.
            self._send(Send((peer,), rpc, Lane.CONTROL))

    def schedule_deadline(self) -> None:
        """Schedule the router's deadline, which may be earlier now."""
        deadline = self.router.next_deadline()
        if deadline is not None:
            self._timer.schedule(deadline)

    # Events

    def handle(self, event: Event) -> None:
        """Give the router an event, and perform its effects."""
        self.wake()
        now = trio.current_time()
        self.perform(self.router.handle(event, now), now)

    def _on_rights(self) -> None:
        self.wake()
        now = trio.current_time()
        self.perform(self.router.review_readers(now), now)
        self.validation.rights_changed()
        if self.access is not None:
            if self.access.take_own_change() and self.hubs.is_hub:
                self.handle(SetHub(True))
            self.access.end_denied(self._subscriptions())
            self.router_trace.set_removed(self.access.is_removed, self._subscriptions())

    def _subscriptions(self) -> Iterator[tuple[str, Subscription]]:
        return ((name, one) for name, topic in self.joined.by_name.items() for one in topic.subscriptions)

    def topics_changed(self) -> None:
        """Act on a topic that was joined or left."""
        if self.readers is not None:
            self.readers.review()

    def hubs_changed(self, *, is_only_question: bool = False) -> None:
        """Act on a report, a role or a watch, or the loss of a neighbour. Called by the receiver and the links."""
        self.hubs.changed()
        self.flushes.changed()
        if not is_only_question:
            self.interest.on_change()
        self.topics_changed()

    def neighbour_lost(self, queue: PeerQueue) -> None:
        """Report the loss of a leaf's only way while it was in use. Called by the links."""
        if self.hubs.is_leaf and self.hubs.connected() == [queue.peer]:
            written_s = queue.message_written_s
            has_sent = written_s is not None and trio.current_time() - written_s < self._unnoticed_s
            if has_sent or queue.message_count or any(each.subscriptions for each in self.joined.by_name.values()):
                self.counters["hubs_lost_in_use"] += 1
                logger.warning("this leaf has lost its hub %s: plain publishes on their way may be lost", queue.peer)

    def space_found(self) -> None:
        """Act on a queue that has shrunk. Called by the links."""
        self.publishing.backpressure.space_found()

    def receive(self, peer: PeerId, payload: bytes, *, is_old: bool = False) -> int:
        """Take one RPC; ``is_old``: on a stream that another one has replaced. Called by the links.

        Returns its cost; see `Rpc.work`.
        """
        if self.rests:
            self.wake()
        return self._receiver.receive(peer, payload, is_old)

    def receive_series(self, peer: PeerId, payloads: deque[bytes], *, is_old: bool) -> int:
        """See :meth:`RpcReceiver.receive_series`. Called by the links."""
        self.wake()
        return self._receiver.receive_series(peer, payloads, is_old)

    def received_all(self) -> None:
        """Act on the last RPC of one read. Called by the links."""
        self._sending.flush()

    def malformed(self, peer: PeerId, detail: str) -> None:
        """Act on bytes that are no RPC. Called by the links."""
        self.counters["rpcs_malformed"] += 1
        self.handle(Malformed(peer, detail))

    def oversized(self, peer: PeerId) -> OversizedRpcs:
        """Return the callbacks for a peer's RPCs that are too large. Called by the links."""
        return self._receiver.oversized(peer)

    def judged(self, ticket: int, verdict: Verdict) -> None:
        """Take a verdict of the validation."""
        now = trio.current_time()
        self.perform(self.router.verdict(ticket, verdict, now), now)

    def prolong(self, ticket: int) -> None:
        """Let a message wait for its verdict without a timeout. Called by the validation."""
        self.router.inbound.prolong(ticket)

    def gossip_dropped(self, peer: PeerId, rpc: Rpc) -> None:
        """Act on gossip that made room for a message. Called by the queues."""
        self._send_dropped(peer, rpc, Lane.GOSSIP)

    def sent_paced(self, messages: Sequence[RouterMessage]) -> None:
        """Keep messages that went to a neighbour which may drop them. Called by the queues."""
        self.wake()
        self.router.keep_for_iwant(messages)

    def _send_dropped(self, peer: PeerId, rpc: Rpc, lane: Lane) -> None:
        self.counters[f"rpcs_dropped_{lane.name.lower()}_queue_full"] += 1
        if lane == Lane.MESSAGE:
            self.counters["messages_dropped_queue_full"] += len(rpc.messages)
            if self.publishing.dropping is not None:
                self.publishing.dropping[peer] = None
        self.handle(SendDropped(peer, rpc))

    # Effects

    def perform(self, effects: list[Effect], now: float) -> None:
        """Perform effects of the router."""
        trace = self.router_trace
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
                self.local.deliver(effect, now)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            elif kind is Validate:
                self._validate(effect)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            elif kind is PublishAccepted:
                self.publishing.published = effect  # type: ignore[assignment]  # pyright: ignore[reportAttributeAccessIssue]
            elif kind not in TRACE_TYPES:
                self._perform_for_peer(effect)

    def _validate(self, validate: Validate) -> None:
        message = validate.message
        if self._wire.check_now(message) is not None:
            self.counters["rejected_invalid_mac"] += 1
            self.judged(validate.ticket, Verdict.BAD_SIGNATURE)
            return
        has_signature = self._wire.has_signatures and validate.authenticate
        self.validation.put(validate.ticket, message, validate.peer, has_signature=has_signature)

    def deliver_local(self, message: RouterMessage, origin: object | None) -> int:
        """Give a publish of ``origin`` to the other subscriptions of this node; return their number."""
        return self.local.deliver_local(message, origin)

    def _perform_for_peer(self, effect: Effect) -> None:
        """Perform an effect that carries no message."""
        match effect:
            case OpenStream(peer):
                self.links.open(peer)
            case ResetStream(peer, _):
                self.links.reset_inbound(peer)
            case HoldPeer(peer, seconds):
                self.counters["peers_held_control_rate"] += 1
                self.links.hold_for(peer, seconds)
            case Disconnect(peer, reason):
                self.counters[f"disconnect_hints_{reason.replace(' ', '_')}"] += 1
                if reason in MISUSES and self.realm_id is not None:
                    logger.warning("%s %s", peer, _GRAYLISTED)
                else:
                    logger.info("%s cannot be used for pub/sub: %s", peer, reason)
                if reason in MISUSES:
                    self.links.disconnect(peer)
                # While the connection lives the router tries on, with pauses of up to half a minute.
                self.links.open(peer)
            case PublishExpired(_, message):
                logger.warning("a publish to %r found no peer in time: dropped", message.topic)
            case PublishNotQueued(topic):
                self.publishing.report_not_queued(topic)
            case MeshesInUse(names):
                self.hubs.on_busy(names)
            case Dial(peer, info):
                if peer is not None:
                    self.links.dial(peer)
                elif info is not None:
                    self._dial_named(info)
            case _:
                pass

    def _dial_named(self, info: PeerInfo) -> None:
        """Dial a peer that a trusted neighbour named when it pruned us, at the addresses that this node knows.

        The peer's signed record adds the addresses that it signed. Other addresses of a PRUNE are ignored.
        """
        try:
            peer = parse_peer_id(peer_id_from_bytes(info.peer))
        except ValueError:
            self.counters["px_peers_malformed"] += 1
            return
        if info.record:
            try:
                self._host.add_signed_record(peer, info.record, ttl_s=_NAMED_TTL_S)
                self.counters["px_records_taken"] += 1
            except ProtocolError as error:
                self.counters["px_records_refused"] += 1
                logger.debug("the record of %s that a neighbour passed on does not hold: %s", peer, error)
        self.counters["px_peers_dialed"] += 1
        self.links.dial(peer)
