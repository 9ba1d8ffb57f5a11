"""The serving end of a stream of queue frames: a member's publishes, subscriptions and results."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.base.limits import Limits
from dep2p.base.shapes import is_map
from dep2p.base.system.clocks import boot_s
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    NotOwnerError,
    OverloadedError,
    ProtocolError,
    QueueAccessError,
    QueueConsumerClosedError,
    QueueFullError,
    StreamClosedError,
)
from dep2p.errors.size_advice import raise_node_limit
from dep2p.host.interface import ByteStream
from dep2p.node.queues.broker.exclusive_consumer import BrokerGroupMember
from dep2p.node.queues.broker.leaving_jobs import LeavingAnswer, LeavingDeliveries, LeavingJobs
from dep2p.node.queues.broker.local_consumer import LocalConsumer
from dep2p.node.queues.types import MessageDelivery, SubscribeOptions
from dep2p.node.queues.wire_errors import code_of, payload_bytes_max, text_of
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.realm.links.link import FrameCap, Link
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, ReceivedMessages, ReceiveMessages, operation_of
from dep2p.protocols.queues.names import message_id
from dep2p.protocols.queues.ordering.consumer_group import Lease
from dep2p.protocols.queues.sent_deliveries import SentDeliveries
from dep2p.protocols.queues.wire import exclusive as fenced
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.queues.wire.admin import decode_admin, encode_answer, parse_request
from dep2p.protocols.queues.wire.frames import Delivered, DeliveryResult, QueueCode, Settle, Settled, WireMessage
from dep2p.protocols.timing.peer_clock import PeerClock
from dep2p.protocols.wire.cbor import decode_bounded
from dep2p.protocols.wire.frame import OVERSIZED, Frame, encode_frame, oversized_parts
from dep2p.protocols.wire.levels import DEADLINES
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.queues")

_DELIVER_ITEMS: Final = 256
_SKIPPED_FRAMES: Final = {wire.PUBLISH: 0}
_DELIVER_BYTES: Final = 262_144
"""About the bytes of one DELIVER frame."""
_PUBLISHES_MAX: Final = 64
_PUBLISH_BYTES_MAX: Final = 16_777_216
"""Bytes of one member's publishes that are not durable yet, at most."""
_ADMIN_MAX: Final = 16
"""The most administrative requests of one member in progress."""
_RETRY_AFTER_MS: Final = 50
_IN_FLIGHT_MAX: Final = 65_536
_IN_FLIGHT_BYTES_MAX: Final = 268_435_456


class QueueHost(Protocol):
    """The queues of one realm that this node stores, as a link serves them."""

    def publish_soon(
        self,
        peer: PeerId,
        name: str,
        messages: Sequence[WireMessage],
        publisher: tuple[bytes, int] | None,
        on_done: Callable[[Sequence[tuple[int, int]], Dep2pError | None], None],
    ) -> None:
        """Take all or none of the messages, or raise; ``on_done`` is called when they are durable, or are not."""
        ...

    async def subscribe(
        self,
        peer: PeerId,
        name: str,
        channel: str,
        options: SubscribeOptions,
        *,
        member: bytes,
    ) -> LocalConsumer:
        """Open a consumer for a member; with a ``member`` of its own in an exclusive channel."""
        ...

    async def administer[R: AdminReply](self, peer: PeerId, request: AdminRequest[R]) -> R:
        """Carry out an administrative request of a member."""
        ...


class _Subscription:
    """One consumer of the peer."""

    __slots__ = ("consumer", "is_ending", "scope", "sent", "unreceived")

    def __init__(self) -> None:
        self.consumer: LocalConsumer | None = None
        self.scope = trio.CancelScope()
        self.is_ending = False
        self.sent = SentDeliveries()
        self.unreceived: list[tuple[int, int]] = []
        """The messages that were on their way when the peer unsubscribed."""


class ServedQueueLink(Link):
    """The serving end. `serve` runs its writer and the tasks of its subscriptions."""

    def __init__(
        self,
        stream: ByteStream,
        gate: RealmGate,
        limits: Limits,
        counters: Counter[str],
        host: QueueHost,
        fairness: Fairness,
    ) -> None:
        """``fairness``: its ledger has what the member holds over all its links: another link gives it no more."""
        cap = FrameCap(payload_bytes_max(limits), fairness.sizes, _SKIPPED_FRAMES)
        super().__init__(stream, gate, limits, counters, cap=cap, fairness=fairness)
        self._ledger = fairness.ledger
        self._host = host
        self._subscriptions: dict[int, _Subscription] = {}
        self._clock = PeerClock(None)
        self._readings = WaitQueue()
        self._leaving = LeavingJobs(stream)
        self._is_draining = False
        self._nursery: trio.Nursery | None = None
        self.connection.job_holders.append(self.is_holding)

    async def serve(self) -> None:
        """Serve until the link is over; then release the messages that its consumers held."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.start()
            await self.run()
            nursery.cancel_scope.cancel()

    @property
    def subscriptions(self) -> int:
        """The number of the peer's consumers here."""
        return len(self._subscriptions)

    def drain(self) -> None:
        """Deliver nothing more, and ask for prefetched messages back; results still count."""
        self._is_draining = True
        for req_id, subscription in self._subscriptions.items():
            if subscription.consumer is not None:
                subscription.consumer.set_ready(0)
                self._put(wire.encode_settled(req_id, wire.RECALL))

    def is_holding(self) -> bool:
        """Whether a consumer of the peer has messages that it has not settled."""
        return any(each.consumer is not None and each.consumer.core.held for each in self._subscriptions.values())

    # Frames

    def receive(self, frames: list[Frame]) -> None:
        try:
            for frame in frames:
                if frame.flags == OVERSIZED:
                    self._refuse_oversized(frame.req_id, oversized_parts(frame)[0])
                    continue
                wire.require_request(frame)
                self._take(frame)
                if self.error is not None:
                    return
        except ProtocolError as error:
            self.violate(error)

    def _take(self, frame: Frame) -> None:
        kind, _flags, req_id, payload = frame
        sender = self._subscriptions.get(req_id)
        if sender is not None and sender.consumer is not None and kind != wire.CLOCK:
            sender.consumer.heard()
        if kind == wire.PUBLISH:
            self._publish(req_id, payload)
        elif kind == wire.SETTLE:
            self._settle(req_id, payload)
        elif kind == fenced.FENCED_SETTLE:
            self._settle_fenced(req_id, payload)
        elif kind == fenced.HEARTBEAT:
            self._heartbeat(req_id, payload)
        elif kind == fenced.UNLOCK:
            self._unlock(req_id, payload)
        elif kind == wire.READY:
            items, size_bytes = wire.decode_ready(payload)
            subscription = self._subscriptions.get(req_id)
            if subscription is not None and subscription.consumer is not None:
                del size_bytes  # the bound in bytes of a subscription stays as it was
                subscription.consumer.set_ready(0 if self._is_draining else min(items, _IN_FLIGHT_MAX))
        elif kind == wire.SUBSCRIBE:
            self._subscribe(req_id, payload)
        elif kind == wire.UNSUBSCRIBE:
            self._unsubscribe(req_id, wire.decode_received(payload))
        elif kind == wire.CLOCK:
            self._clock.on_reading(wire.decode_clock(payload), boot_s())
            self._readings.wake_all()
        elif kind == wire.ADMIN:
            self._admin(req_id, payload)
        else:
            raise ProtocolError(f"queue frame 0x{kind:02x} was sent to a broker, which does not accept it")

    # Publishing

    def _publish(self, req_id: int, payload: bytes) -> None:
        batch = wire.decode_publish(payload)
        size, most = len(payload), self.limits.message_bytes_max
        if size > most and any(len(each.body) > most for each in batch.messages):
            self._refuse_oversized(req_id, max(len(each.body) for each in batch.messages))
            return
        ledger, peer = self._ledger, self.peer
        if not ledger.acquire(peer, "queue_publish_bytes", size, most=_PUBLISH_BYTES_MAX):
            self._refuse_publish(req_id, len(batch.messages), f"{_PUBLISH_BYTES_MAX} bytes")
            return
        if not ledger.acquire(peer, "queue_publishes", 1, most=_PUBLISHES_MAX):
            ledger.release(peer, "queue_publish_bytes", size)
            self._refuse_publish(req_id, len(batch.messages), f"{_PUBLISHES_MAX} publishes")
            return
        publisher = (batch.publisher, batch.first_number) if batch.publisher else None

        def on_done(points: Sequence[tuple[int, int]], error: Dep2pError | None) -> None:
            ledger.release(peer, "queue_publishes", 1)
            ledger.release(peer, "queue_publish_bytes", size)
            if self.error is not None:
                return
            if error is None:
                self._put(wire.encode_published(req_id, points))
            else:
                may_fit_later = isinstance(error, QueueFullError) and not error.is_about_batch
                self._refuse(req_id, error, _RETRY_AFTER_MS if may_fit_later else 0)

        try:
            self._host.publish_soon(peer, batch.queue, batch.messages, publisher, on_done)
        except (Dep2pError, ValueError) as error:
            on_done((), _public(error))
        else:
            self.counters["messages_published"] += len(batch.messages)

    def _refuse_oversized(self, req_id: int, size_bytes: int) -> None:
        text = (
            f"a body of more than {self.limits.message_bytes_max} bytes, the limit of the broker's node "
            f"{self.gate.rights.own}. {raise_node_limit(size_bytes)}"
        )
        self._refuse(req_id, MessageTooLargeError(text))

    def _refuse_publish(self, req_id: int, messages: int, most: str) -> None:
        self.counters["publishes_refused_overloaded"] += messages
        text = (
            f"{most} from this member are waiting to be committed, the most allowed: "
            "publish more when some are answered"
        )
        self._refuse(req_id, OverloadedError(text), _RETRY_AFTER_MS)

    # Consuming

    def _subscribe(self, req_id: int, payload: bytes) -> None:
        fields = decode_bounded(payload, "SUBSCRIBE", depth_max=2, entries_max=16)
        options: dict[object, object] = fields if is_map(fields) else {}
        queue, channel = options.get("q"), options.get("c")
        items, size_bytes, from_start = options.get("n"), options.get("b"), options.get("s", False)
        filter_text, member = options.get("f", ""), options.get("x", b"")
        of_distributed, concurrency = options.get("p", False), options.get("w", 0)
        if (
            not isinstance(queue, str)
            or not isinstance(channel, str)
            or not isinstance(items, int)
            or not isinstance(size_bytes, int)
            or not isinstance(from_start, bool)
            or not isinstance(filter_text, str)
            or not isinstance(member, bytes)
            or not isinstance(of_distributed, bool)
            or not isinstance(concurrency, int)
            or not 0 <= concurrency <= _IN_FLIGHT_MAX
            or len(member) not in (0, fenced.MEMBER_BYTES)
            or not 0 <= items <= _IN_FLIGHT_MAX
            or not 0 < size_bytes <= _IN_FLIGHT_BYTES_MAX
            or not all(name in ("q", "c", "n", "b", "s", "f", "x", "p", "w") for name in options)
        ):
            raise ProtocolError("SUBSCRIBE is malformed")
        if req_id in self._subscriptions:
            raise ProtocolError(f"SUBSCRIBE reuses the req_id {req_id}")
        nursery = self._nursery
        if nursery is None:
            self._refuse(req_id, OverloadedError("the link is about to end"), _RETRY_AFTER_MS)
            return
        most = self.limits.queue_consumers_per_peer_max
        if not self._ledger.acquire(self.peer, "queue_consumers", 1, most=most):
            text = (
                f"this member has {most} consumers here, the most allowed (queue_consumers_per_peer_max): "
                "subscribe again when some are closed"
            )
            self._refuse(req_id, OverloadedError(text), _RETRY_AFTER_MS)
            return
        self._subscriptions[req_id] = _Subscription()
        serve = partial(
            self._serve_subscription,
            req_id,
            queue,
            channel,
            SubscribeOptions(
                max_in_flight=items,
                bytes_max=size_bytes,
                from_start=from_start,
                filter=filter_text,
                of_distributed=of_distributed,
                concurrency=concurrency,
                worker=self.peer,
            ),
            member,
        )
        nursery.start_soon(run_contained, serve, f"a subscription of {self.peer}", partial(self._fail, req_id))

    def _unsubscribe(self, req_id: int, received: int | None) -> None:
        subscription = self._subscriptions.get(req_id)
        if subscription is not None:
            subscription.is_ending = True
            subscription.unreceived = subscription.sent.after(received)
            if subscription.consumer is not None:
                subscription.consumer.set_ready(0)
            subscription.scope.cancel()

    def _fail(self, req_id: int, _error: Exception) -> None:
        text = "an internal error ended the subscription: see the broker's log"
        self._put(wire.encode_refused(wire.ENDED, req_id, code_of(StreamClosedError(text)), text))

    async def _serve_subscription(
        self, req_id: int, queue: str, channel: str, options: SubscribeOptions, member: bytes
    ) -> None:
        subscription = self._subscriptions[req_id]
        try:
            with subscription.scope:
                try:
                    consumer = await self._host.subscribe(self.peer, queue, channel, options, member=member)
                except (Dep2pError, ValueError) as error:
                    self._refuse(req_id, _public(error))
                    return
                async with consumer:
                    subscription.consumer = consumer
                    consumer.heard()
                    if isinstance(consumer, BrokerGroupMember):
                        consumer.on_lease = partial(self._send_lease, req_id)
                        consumer.on_recall = partial(self._put, wire.encode_settled(req_id, wire.RECALL))
                    if self._is_draining:
                        consumer.set_ready(0)
                    self._put(wire.encode_subscribed(req_id, self.level))
                    self._ask_clock(req_id)  # now, so that no later deadline waits for it
                    try:
                        await self._deliver_all(req_id, consumer, subscription.sent)
                    except (QueueConsumerClosedError, NotOwnerError) as error:
                        self._put(wire.encode_refused(wire.ENDED, req_id, code_of(error), text_of(error)))
                    finally:
                        if subscription.unreceived:
                            consumer.release_unreceived(subscription.unreceived)
                        if isinstance(consumer, BrokerGroupMember):
                            consumer.is_leaving = subscription.is_ending
        except StreamClosedError:
            return  # the link is over
        finally:
            self._subscriptions.pop(req_id, None)
            self._ledger.release(self.peer, "queue_consumers", 1)

    async def _deliver_all(self, req_id: int, consumer: LocalConsumer, sent: SentDeliveries) -> None:
        while True:
            deliveries = self._without_undeliverable(consumer, await consumer.receive(_DELIVER_ITEMS))
            by_lock = {(0, 0): deliveries}
            if isinstance(consumer, BrokerGroupMember):  # a frame has the messages of one partition
                by_lock = {}
                for each in deliveries:
                    by_lock.setdefault((each.partition, each.epoch), []).append(each)
            keys = [(each.partition, each.seq) for group in by_lock.values() for each in group]
            sent.add(keys, len(consumer.core.held))
            self._leaving.add(leaving := LeavingDeliveries(consumer, deliveries), self._start_renewing)
            try:
                for (_partition, epoch), group in by_lock.items():
                    await self._deliver(req_id, leaving, epoch, group)
            finally:
                leaving.end_bytes = leaving.frames[-1][0] if leaving.frames else 0
            self.counters["messages_delivered"] += len(deliveries)
            if self._is_draining:  # these were waiting for their commit
                self._put(wire.encode_settled(req_id, wire.RECALL))

    def _start_renewing(self, renew: Callable[[], Awaitable[None]]) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(run_contained, renew, "the timeouts of deliveries")

    @property
    def _queued_bytes(self) -> int:
        """The position in the stream behind the last frame that is queued."""
        return self.stream.sent_bytes + self.stream.unsent_bytes + self.out.waiting_bytes

    async def _deliver(
        self, req_id: int, leaving: LeavingDeliveries, epoch: int, deliveries: list[MessageDelivery]
    ) -> None:
        if self.level >= DEADLINES and (times_s := [each.late_at_s for each in deliveries if each.late_at_s]):
            self._ask_clock(req_id)
            while not self._clock.suits(min(times_s) - boot_s(), boot_s()):
                await self._readings.wait()
                self._ask_clock(req_id)
        now = deadline_s = trio.current_time()
        batch: list[Delivered] = []
        size = timeout_ms = 0
        for each in deliveries:
            attributes, body = each.attributes, each.body
            if each.deadline_s != deadline_s:
                deadline_s = each.deadline_s
                timeout_ms = max(0, round((deadline_s - now) * 1000))
            head = each.partition, each.seq, each.attempts, each.published_us
            batch.append(Delivered(*head, timeout_ms, attributes, body, each.late_at_s))
            size += len(body) + len(attributes)
            if size >= _DELIVER_BYTES:
                await self._send_batch(req_id, leaving, epoch, batch)
                batch, size = [], 0
        if batch:
            await self._send_batch(req_id, leaving, epoch, batch)

    def _ask_clock(self, req_id: int) -> None:
        if self.level >= DEADLINES and self._clock.asks(boot_s()):
            self._put(wire.encode_clock(req_id, None))

    def _without_undeliverable(
        self, consumer: LocalConsumer, deliveries: list[MessageDelivery]
    ) -> list[MessageDelivery]:
        kept: list[MessageDelivery] = []
        for each in deliveries:
            if each.attributes and (reason := wire.undeliverable_because(each.attributes)):
                self._reject(consumer, (each.partition, each.seq), each.epoch, reason)
            else:
                kept.append(each)
        return kept

    def _reject(self, consumer: LocalConsumer, key: tuple[int, int], epoch: int, reason: str) -> None:
        """Reject a message that no consumer of a member can ever take: delivered again, it would hold up those behind
        it."""
        logger.error("message %s of the queue %r %s: it is a dead letter now", message_id(*key), consumer.queue, reason)
        self.counters["messages_undeliverable"] += 1
        results = [DeliveryResult(Settle.REJECT, *key, 0, reason)]
        if epoch and isinstance(consumer, BrokerGroupMember):
            consumer.apply_fenced(epoch, results)
        else:
            consumer.apply(results)

    async def _send_batch(self, req_id: int, leaving: LeavingDeliveries, epoch: int, batch: list[Delivered]) -> None:
        frames = fenced.encode_fenced_deliver(req_id, epoch, batch) if epoch else wire.encode_deliver(req_id, batch)
        if any([each.late_at_s for each in batch]) and self.level >= DEADLINES:
            convert = partial(self._clock.to_peer, now_s=boot_s())
            frames = (
                wire.encode_deadlines(req_id, [each.late_at_s and convert(each.late_at_s) for each in batch]) + frames
            )
        await self._send(frames)
        leaving.frames.append((self._queued_bytes, batch))

    def _send_lease(self, req_id: int, lease: Lease) -> None:
        frame = fenced.WireLease(lease.beat, round(lease.lease_s * 1000), lease.serial, lease.version, lease.assigned)
        self._put(fenced.encode_lease(req_id, frame))

    def _member(self, req_id: int) -> BrokerGroupMember | None:
        subscription = self._subscriptions.get(req_id)
        member = None if subscription is None else subscription.consumer
        if member is not None and not isinstance(member, BrokerGroupMember):
            raise ProtocolError("this frame is only valid on an exclusive channel, not on a shared one")
        return member

    def _heartbeat(self, req_id: int, payload: bytes) -> None:
        beat = fenced.decode_heartbeat(payload)
        member = self._member(req_id)
        if member is not None:
            try:
                member.heartbeat(*beat)
            except ValueError as error:
                self._put(wire.encode_refused(wire.ENDED, req_id, QueueCode.OVERLOADED, str(error)))
                self._subscriptions[req_id].scope.cancel()

    def _unlock(self, req_id: int, payload: bytes) -> None:
        partition, epoch, received = fenced.decode_unlock(payload)
        member = self._member(req_id)
        if member is not None:
            member.unlock(partition, epoch, self._subscriptions[req_id].sent.after(received))

    def _settle_fenced(self, req_id: int, payload: bytes) -> None:
        epoch, ticket, results = fenced.decode_fenced_settle(payload)
        member = self._member(req_id)
        if member is None:
            self._settled_late(req_id, ticket, results)
        else:
            self._answer_settle(req_id, ticket, member, member.apply_fenced(epoch, results))

    def _settle(self, req_id: int, payload: bytes) -> None:
        ticket, results = wire.decode_settle(payload)
        subscription = self._subscriptions.get(req_id)
        if subscription is None or subscription.consumer is None:
            self._settled_late(req_id, ticket, results)
            return
        if isinstance(subscription.consumer, BrokerGroupMember):
            raise ProtocolError("SETTLE on an exclusive channel needs an epoch")
        self._answer_settle(req_id, ticket, subscription.consumer, subscription.consumer.apply(results))

    def _settled_late(self, req_id: int, ticket: int, results: Sequence[DeliveryResult]) -> None:
        self.counters["results_dropped_late"] += len(results)
        if ticket:
            refused = [(each.partition, each.seq, int(QueueCode.NOT_IN_FLIGHT)) for each in results]
            self._put(wire.encode_settled(req_id, Settled(ticket, refused, [])))

    def _answer_settle(self, req_id: int, ticket: int, consumer: LocalConsumer, settled: Settled) -> None:
        settled = settled._replace(ticket=ticket)
        if ticket:
            consumer.when_durable(lambda: self._put(wire.encode_settled(req_id, settled)))
        elif settled.refused:
            self._put(wire.encode_settled(req_id, settled))

    # Administration

    def _admin(self, req_id: int, payload: bytes) -> None:
        nursery = self._nursery
        if len(payload) > wire.ADMIN_BYTES_MAX:
            raise ProtocolError(f"ADMIN of {len(payload)} bytes is too large")
        fields = decode_admin(payload)
        is_receive = fields["op"] == operation_of(ReceiveMessages)
        quota = "queue_receives" if is_receive else "queue_administration"
        most = self.limits.queue_receives_per_peer_max if is_receive else _ADMIN_MAX
        if nursery is None or not self._ledger.acquire(self.peer, quota, 1, most=most):
            text = f"{most} requests of this kind by this member are running, the most allowed: try again in a moment"
            self._refuse(req_id, OverloadedError(text), _RETRY_AFTER_MS)
            return
        nursery.start_soon(self._administer, req_id, fields, quota)

    async def _administer(self, req_id: int, fields: Mapping[str, object], quota: str) -> None:
        try:
            request = parse_request(fields)
            reply = await self._host.administer(self.peer, request)
            frame = encode_frame(wire.ANSWER, encode_answer(reply), req_id=req_id)
            if isinstance(request, ReceiveMessages) and isinstance(reply, ReceivedMessages) and reply.messages:
                await self._send_jobs(frame, LeavingAnswer(request, reply, partial(self._host.administer, self.peer)))
            else:
                await self._send(frame)
        except StreamClosedError:
            return
        except (Dep2pError, ValueError) as error:
            self._refuse(req_id, _public(error))
        except Exception:
            logger.exception("an administrative request %r of %s failed", fields["op"], self.peer)
            self._refuse(req_id, StreamClosedError("an internal error"))
        finally:
            self._ledger.release(self.peer, quota, 1)

    # Sending

    def _put(self, frame: bytes) -> None:
        if self.error is None:
            self.out.put((frame,), len(frame))

    async def _send(self, frame: bytes) -> None:
        await self.out.wait_for_space(len(frame))
        if self.error is not None:
            raise StreamClosedError("the link is over")
        self.out.put((frame,), len(frame))

    async def _send_jobs(self, frame: bytes, leaving: LeavingAnswer) -> None:
        self._leaving.add(leaving, self._start_renewing)
        try:
            await self._send(frame)
        finally:
            leaving.end_bytes = self._queued_bytes

    def _refuse(self, req_id: int, error: Dep2pError, retry_after_ms: int = 0) -> None:
        code = code_of(error)
        self.counters[f"refused_{code.name.lower()}"] += 1
        if isinstance(error, QueueAccessError):
            logger.info("refused %s: %s", self.peer, error)
        self._put(wire.encode_refused(wire.REFUSED, req_id, code, text_of(error), retry_after_ms))

    def ended(self, error: Dep2pError) -> None:
        self.connection.job_holders.remove(self.is_holding)
        for subscription in self._subscriptions.values():
            subscription.scope.cancel()

    def peer_half_closed(self) -> None:
        self.end(StreamClosedError("the peer closed the link"))

    def collect_counts(self) -> None:
        pass


def _public(error: Exception) -> Dep2pError:
    return error if isinstance(error, Dep2pError) else ProtocolError(str(error))
