"""Reliable delivery in one joined realm: a message is handled once by its receiver, or the sender knows why not."""

from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import aclosing
from functools import cached_property, partial
from itertools import islice
from typing import Final, Protocol

import trio
from msgspec import Struct, structs

from dep2p.base.arguments import as_bytes, check_number, check_text
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.limits import Limits, delivery_age_s
from dep2p.errors import StreamClosedError
from dep2p.host.interface import Connection, Host
from dep2p.identity import Identity
from dep2p.node.delivery.absent.awaited_crowd import AwaitedCrowd
from dep2p.node.delivery.arrival import ArrivalReader
from dep2p.node.delivery.base.ages import MessageAges
from dep2p.node.delivery.base.journal import Journal
from dep2p.node.delivery.context import DeliveryContext, DeliveryGate
from dep2p.node.delivery.log.dropping import OutboxDrop
from dep2p.node.delivery.log.entry import AppendedPublishes, LogEntry, SingleEntry
from dep2p.node.delivery.log.losses import logger
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.outcomes import DROPPED
from dep2p.node.delivery.log.restore import restore_log
from dep2p.node.delivery.log.topic_side import CaptureKeeper, TopicSide, UnaddressedCopies
from dep2p.node.delivery.losses.lost_list import is_for_capture
from dep2p.node.delivery.receipts import Receipt, Statuses, TopicPublish
from dep2p.node.delivery.receiving.receiver import DeliveryInbound
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import (
    AWAITS_WORKER,
    TTL_MAX_S,
    DeadlyMessage,
    DeliveryStats,
    FillingRoom,
    OutboxItem,
    TopicDraft,
)
from dep2p.node.messaging.service import Messaging
from dep2p.node.tracing.backlogs import Backlog
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.delivery.lanes import JOB_LANES, LANE_SPAN, MAIN_LANE, PRECAUTION_LANE, UNASKED_LANE
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.delivery.records import decode_topic_record, encode_topic_record
from dep2p.protocols.delivery.room import SMALL_SHARE, WARN_FROM
from dep2p.protocols.delivery.states import MAY_ARRIVE, PATIENCE_S, DeliveryState
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES
from dep2p.protocols.wire.frame import HEADERS
from dep2p.protocols.wire.payload import HeaderEncoder, check_body, check_name
from dep2p.storage.delivery_store import OVERHEAD_BYTES
from dep2p.topic_types import Acknowledgement
from dep2p.types import PeerId, RealmId, Rng
lazy from dep2p.node.delivery.old_publishes import as_record
lazy from dep2p.node.delivery.trace_events import TracedStatuses, member_backlogs

_IDLE_CHECK_S: Final = 60.0
_SWEEP_S: Final = 600.0
_REPORT_S: Final = 1.0
"""How long a stop waits for a clogged connection to take a report that only saves its receiver some memory."""
_LISTED_MIN: Final = 1_000
_HEADS_MAX: Final = 256
_CHECKPOINT_MASK: Final = 7
"""`send` checks for cancellation only at every eighth message, because a check costs a fifth of a send."""
_YIELD_ITEMS: Final = 64
"""A task that only ever sends yields to others after this many messages."""


def checked_ttl_s(ttl_s: float) -> float:
    """Validate a time to live and return it. Raises ``ValueError`` unless it is from 1 ms to 30 days."""
    check_number(ttl_s, "ttl_s")
    if not 0.001 <= ttl_s <= TTL_MAX_S:
        raise ValueError(f"ttl_s is {ttl_s}: it must be from 0.001 to {TTL_MAX_S:.0f} seconds (30 days)")
    return ttl_s


def _why_waiting(captures: CaptureKeeper, lane: PeerSender, message: Receipt) -> MessageOutcome:
    if lane.lane == UNASKED_LANE:
        return MessageOutcome(message.code, "kept until a hub says who else subscribes")
    if lane.lane != MAIN_LANE and captures.is_orphaned(lane):
        return captures.why_waiting(lane, message)
    if lane.lane in JOB_LANES and lane.is_orphaned:
        return AWAITS_WORKER
    return MessageOutcome(message.code, "" if lane.link is not None else lane.last_error)


def _payload_bytes(message: Receipt | LostMessage) -> int:
    return len(message.body if message.head else decode_topic_record(message.body).data)


def _body_to_replay(message: LostMessage) -> bytes:
    """Return the body with which to resend a lost message.

    A publish loses its run id. The replay gets a new number, which that run may already have used for another message,
    and the reader would then discard the replay as a duplicate.
    """
    if message.head:
        return message.body
    return encode_topic_record(structs.replace(decode_topic_record(message.body), run=b""))


def _with_predecessors(peer: PeerId | None, successors: Mapping[str, PeerId]) -> list[str | None]:
    return [*(replaced for replaced, successor in successors.items() if successor == peer), peer]


def _heir(message: LostMessage, successors: Mapping[str, PeerId]) -> PeerId:
    """Return the receiver of a replay. What a replaced capture has missed goes from its own lane to all captures."""
    successor = successors.get(message.peer)
    return PeerId(message.peer) if successor is None or is_for_capture(message) else successor


async def _warn_if_too_late(dropped: OutboxDrop) -> None:
    if await dropped.may_arrive():
        logger.warning(MAY_ARRIVE)


class NodeWideParts(Struct, frozen=True):
    """What the reliable delivery of all a node's realms shares."""

    host: Host
    identity: Identity
    limits: Limits
    journal: Journal
    rng: Rng


class DeliveryOfTopics(TopicSide, Protocol):
    """Reliable publishes, which build on `ReliableDelivery`."""

    @property
    def receiver(self) -> ArrivalReader: ...
    @property
    def crowd(self) -> AwaitedCrowd: ...

    def restore(self) -> None:
        """Load the stored readers of each topic. Call it after the outbox is loaded, and before any lane sends."""

    async def publish(
        self,
        topic: str,
        body: bytes,
        by: Acknowledgement,
        wait: bool,
        *,
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
    ) -> TopicPublish:
        """Publish a message reliably, and return the object that tracks its acknowledgements.

        ``by`` says who must acknowledge, and ``wait`` whether to wait for room in a full outbox. ``origin`` is the
        local topic handle that publishes.
        """
        ...

    def append_ready(
        self, drafts: Sequence[TopicDraft], by: Acknowledgement, origin: object | None
    ) -> list[AppendedPublishes]:
        """Append ``drafts`` to the outbox in order, stopping at the first that would have to wait or fails a check.

        Returns the appended batches, whose commits may still be pending. The caller publishes the remaining drafts.
        """
        ...

    def successors(self) -> Mapping[str, PeerId]:
        """Return the member that has taken the place of each replaced one."""
        ...

    def rooms(self) -> list[FillingRoom]:
        """Return all rooms of the outbox."""
        ...


class _DirectEntry(LogEntry):
    """An outbox entry for a message with a single receiver. ``receipt`` gives the receiving peer and the lane."""

    def __init__(self, log: MessageLog, receipt: Receipt) -> None:
        self.name, self.size_bytes, self.ttl_s = receipt.name, receipt.size_bytes, receipt.ttl_s
        self._log = log
        self._receipt = receipt

    def lanes(self) -> list[PeerSender]:
        return [self._log.lane(self._receipt.peer, self._receipt.lane)]

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        return [self._receipt]


class _ReplayEntry(_DirectEntry):
    """Appends a lost message again, as a new message, to the lane of ``peer`` that has the number of its own."""

    def __init__(self, log: MessageLog, lost: LostMessage, peer: PeerId, unaddressed: UnaddressedCopies) -> None:
        content = lost.head, lost.flags, _body_to_replay(lost)
        head, flags, body = as_record(*content) if lost.head and lost.topic else content
        receipt = Receipt(
            head,
            flags,
            body,
            trio.current_time(),
            is_restored=True,
            ttl_s=lost.ttl_ms / 1_000,
            peer=peer,
            name=lost.name,
            topic=lost.topic,
            lane=lost.number // LANE_SPAN,
        )
        super().__init__(log, receipt)
        self._lost = lost
        self._unaddressed = unaddressed

    def lanes(self) -> list[PeerSender]:
        if self._receipt.lane == UNASKED_LANE:
            return [self._unaddressed.lane_for_replay(self._receipt.topic)]
        return super().lanes()

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        self._log.context.ages.note_sleep()
        self._receipt.created_s = trio.current_time()  # it may have waited for room
        return super().write(lanes)

    def accept(self) -> None:
        self._log.losses.take_back(self._lost)
        super().accept()


class ReliableDelivery:
    """Sends and receives one realm's reliable messages.

    A message that is sent to a peer, and not published, goes to that peer's notification handler of the same name.
    """

    def __init__(
        self, node: NodeWideParts, gate: DeliveryGate, messaging: Messaging, topics: Callable[[], DeliveryOfTopics]
    ) -> None:
        """``topics`` is first called in `run`, since its result is made from this object."""
        host, limits, journal = node.host, node.limits, node.journal
        self.realm_id: RealmId = gate.realm_id
        context = DeliveryContext(
            self.realm_id,
            limits,
            gate,
            journal,
            rng=node.rng,
            sign=node.identity.sign,
            notify_entries=messaging.notify_entries,
            fairness=messaging.fairness,
            on_untold_gap=lambda peer: self.log.unconfirmed.pursue(peer),
        )
        self.context: DeliveryContext = context
        self._watch_handlers = messaging.watch_notify_handlers
        self._sealer = gate.sealer
        self._journal = journal
        self._is_durable = journal.is_durable
        self.log: MessageLog = MessageLog(context, host, topics)
        """The outbox. For the node's own services."""
        self._items_max, self._bytes_max = limits.delivery_queue_items_max, limits.delivery_queue_bytes_max
        self._small_bytes = min(self._bytes_max, limits.delivery_disk_bytes_max) // 2 - limits.headers_bytes_max
        """A message body below this size always fits into an empty outbox, so its size needs no check."""
        self._topics = topics
        self.host: Host = host
        self.counts: Counter[str] = context.counts
        self._encoder = HeaderEncoder(limits)
        self._heads: dict[str, bytes] = {}
        self._lost = self.log.lost
        self._sending = self.log.lanes
        self.inbound: DeliveryInbound = DeliveryInbound(context, lambda: topics().receiver)
        self._since_yield = 0
        self._takes_now = False
        """Whether `send` may use its fast path without a commit: the outbox is in memory, running and not draining."""
        self._watchers = self.log.outcomes.watchers
        self._time: Callable[[], float] = trio.current_time

    @cached_property
    def topics(self) -> DeliveryOfTopics:
        """Reliable publishes."""
        return self._topics()

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the messages that were pending before a restart, then deliver until cancelled. Raises StoreError."""
        self._time = trio.lowlevel.current_clock().current_time  # saves a look-up of the run for each message
        await self._restore()
        unsubscribe = [
            self.context.gate.subscribe_unverified(self._on_unverified),
            self.context.gate.subscribe_verified(self._on_verified),
            self.context.gate.rights.subscribe(self._on_rights),
            self._watch_handlers(lambda name: self.inbound.app_came(("handler", name))),
        ]
        try:
            async with trio.open_nursery() as nursery:
                self.context.nursery = nursery
                self._takes_now = not self._is_durable and self._journal.may_accept
                try:
                    self.host.set_stream_handler(self.context.protocol, self.inbound.accept)
                    self.topics.restore()
                    for sending in list(self._sending.values()):
                        sending.resume()
                    task_status.started()
                    nursery.start_soon(self._close_idle)
                    nursery.start_soon(self._sweep_windows)
                    nursery.start_soon(self.context.drops.run, self._journal.store.location, self._journal.on_loss)
                    await self.context.due.run()
                finally:  # before the nursery closes, after which it takes no task
                    self.context.nursery = None
                    self._takes_now = False
        finally:
            self.host.remove_stream_handler(self.context.protocol)
            for each in unsubscribe:
                each()
            self.log.stop()

    async def _restore(self) -> None:
        if not self._journal.is_durable:
            self.context.ages = MessageAges({}, self.context.note, lambda _off_s: None, self.log.add_sleep)
            await trio.lowlevel.checkpoint()
            return
        for key, inbox in (await restore_log(self.log)).items():
            self.inbound.windows.restore(key, inbox)
        self._review_clock()

    def _review_clock(self) -> None:
        offsets_ms = sorted(self.context.gate.clock_offsets_ms())
        self.context.ages.review(offsets_ms[len(offsets_ms) // 2] / 1_000 if offsets_ms else None)

    async def _close_idle(self) -> None:
        idle_s = self.context.limits.link_idle_timeout_s or _IDLE_CHECK_S
        while True:
            await trio.sleep(idle_s)
            self._review_clock()
            for sending in self._sending.values():
                sending.writer.close_if_idle()

    async def _sweep_windows(self) -> None:
        while True:
            await trio.sleep(_SWEEP_S)
            self.inbound.windows.sweep()

    async def stop_receiving(self) -> None:
        """Take no more messages from peers. This node's programs may still add some until `drain`."""
        self.context.is_draining = True
        await self._journal.flush()

    async def drain(self) -> None:
        """Stop accepting messages from programs and peers, and wait until stopping would lose no accepted message.

        A durable outbox waits only for its commits. An outbox in memory waits until every message has a final state.
        """
        self.context.is_draining = self.context.is_closed = True
        self._takes_now = False
        self.context.admission.admit()
        if self._journal.is_durable:
            self._end_lingers()
            await self._journal.flush()
        else:
            await self.flush()
            await self._report_all_settled()

    async def _report_all_settled(self) -> None:
        """Let the receivers delete their windows. The stop resets all streams, so the reports must leave before it."""
        for sending in self._sending.values():
            sending.writer.report_all_settled()
        with trio.move_on_after(_REPORT_S):
            for link in [each.link for each in self._sending.values() if each.link is not None]:
                await link.flush()

    def trace_to(self, log: TraceLog | None) -> None:
        """Write trace events for received messages to ``log``. None stops the tracing."""
        self.context.trace_log = log

    def _on_unverified(self, connection: Connection) -> None:
        links = self.inbound.links()
        links += [each.link for each in self._sending.values() if each.link is not None]
        for link in links:
            if link.connection.id == connection.id:
                link.lose_membership()

    def _on_rights(self) -> None:
        for sending in list(self._sending.values()):
            sending.fail_if_removed()

    def member_came(self, peer: PeerId) -> None:
        """Retry delivery at once to a member that is online again, since that member might not dial this node."""
        self.log.unconfirmed.pursue(peer)
        for sending in self.log.lanes_of(peer):
            if sending.link is None:
                sending.dialer.peer_came()
        self.context.admission.admit()

    def _on_verified(self, connection: Connection) -> None:
        if self.context.ages.is_clock_behind:
            self._review_clock()
        self.log.unconfirmed.pursue(connection.peer)
        for sending in self.log.lanes_of(connection.peer):
            link = sending.link
            if link is not None and link.connection.is_superseded and link.connection.id != connection.id:
                # It may have died silently. Unsettled messages are resent on the new one, and deduplicated.
                link.end(StreamClosedError("the peer has a newer connection"), abort=True)
            sending.dialer.peer_came()
        self.context.admission.admit()  # a publish may now do without another receiver

    # Sending

    async def send(
        self,
        peer: PeerId,
        name: str,
        body: bytes,
        *,
        headers: Mapping[str, object] | None = None,
        wait: bool = True,
        ttl_s: float | None = None,
    ) -> Receipt:
        """Accept a message for ``peer``; its handler is that of notifies ``name`` there.

        Returns when the message is in the outbox: on disk where that is durable. Then it is delivered, or the receipt
        and `statuses` say why not. Waits while the outbox is full, and raises DeliveryQueueFullError without ``wait``,
        after ``ttl_s``, or after five minutes if the receiver is absent.
        Cancelled, the message may have been accepted. With room left, only every eighth call is
        a checkpoint. ``ttl_s``: seconds from now until it expires, at most 30 days; ``Limits.delivery_age_max_s`` by
        default. A message that expires or fails is kept, bounded, for `lost` and `replay`.

        Raises MessageTooLargeError or ``ValueError`` (nothing was accepted), StoreError (it is not on disk), or
        StreamClosedError (this node is stopping).
        """
        if type(body) is not bytes:
            body = as_bytes(body, "the message")
        if self._sealer.has_rules or body[:MARK_BYTES] == MARK:
            check_name(name)
            body = self._sealer.outgoing("message", name, body)
        if len(body) > self.context.limits.message_bytes_max:
            check_body(body, self.context.limits.message_bytes_max)
        try:
            head = self._heads.get(name) if not headers else None
            sending = self._sending.get(peer)
        except TypeError:  # one of them is not a string, which `_encode` or `accept` reports
            head = sending = None
        if head is None:
            head = self._encode(name, headers)
        receipt = Receipt(head, HEADERS, body, self._time(), peer=peer, name=name)
        if ttl_s is not None:
            receipt.ttl_s = checked_ttl_s(ttl_s)
            self.context.ages.note_sleep()
        if self._is_durable and sending is not None:
            await self._store(SingleEntry(sending, receipt, (), Sleeper()), wait)
            return receipt
        if (
            sending is None
            or not self._takes_now
            or (core := sending.core).next_number >= core.free_until
            or (context := self.context).admission.lines
            or sending.items >= self._items_max
            or context.resident_bytes + (size := len(head) + len(body) + OVERHEAD_BYTES) > self._bytes_max
        ):
            await self.accept(receipt, wait=wait)
            return receipt
        # The usual case has nothing to wait for. It avoids calls: each costs a fiftieth of a message.
        sending.items += 1
        sending.size_bytes += size
        context.resident_bytes += size
        core.add_now(receipt)
        self.counts["messages_accepted"] += 1
        if self._watchers:
            self.log.outcomes.notify_watchers(receipt, DeliveryState.CREATED)
        if len(core.unsent) >= sending.writer.unsent_for_added:
            sending.added()
        since_yield = self._since_yield = self._since_yield + 1
        if since_yield >= _YIELD_ITEMS:
            self._since_yield = 0
            await trio.lowlevel.checkpoint()
        elif not since_yield & _CHECKPOINT_MASK:
            await trio.lowlevel.checkpoint_if_cancelled()
        return receipt

    async def _store(self, entry: SingleEntry, wait: bool) -> None:
        admission = self.context.admission
        if not admission.lines and self.log.appender.append_direct(entry):
            await entry.caller.wait()
        elif wait and entry.lane in admission.lines and self._only_queues(entry):
            await admission.sleep(entry.lane, partial(self._attempt, entry), entry.caller, entry.receipt.name)
        else:
            await self.accept(entry.receipt, wait=wait)
        if entry.general is not None:
            await entry.general.stored()
        elif entry.error is not None:
            raise type(entry.error)(str(entry.error))

    def _only_queues(self, entry: SingleEntry) -> bool:
        """Whether a message needs no check of its size, no deadline of its own, and cannot pass its lane's line."""
        receipt = entry.receipt
        return len(receipt.body) < self._small_bytes and not (receipt.ttl_s or entry.lane.receiver.waiting_for_programs)

    def _attempt(self, entry: SingleEntry, first_of: Hashable | None) -> PeerSender | None:
        """Try to append a direct message that waits for room. Returns its lane if that is still full, else None.

        ``first_of`` is the lane in whose waiting line the message is first; see `Attempt`.
        """
        if self.log.appender.append_direct(entry):
            return None
        general = _DirectEntry(self.log, entry.receipt)
        if (full := self.log.appender.attempt_until(entry.receipt.created_s + PATIENCE_S, general, first_of)) is None:
            entry.general = general
            entry.caller.wake()
        return full

    def _encode(self, name: str, headers: Mapping[str, object] | None) -> bytes:
        head = self._encoder.encode(name, 0, False, headers)
        if not headers:
            if len(self._heads) >= _HEADS_MAX:
                self._heads.clear()
            self._heads[name] = head
        return head

    async def accept(self, receipt: Receipt, *, wait: bool = True) -> None:
        """Put a message into the outbox; see `send`."""
        check_text(receipt.peer, "the peer")
        if not self._journal.may_accept:
            raise self._journal.lack_of_disk()
        entry = _DirectEntry(self.log, receipt)
        entry.called_s = receipt.created_s
        has_waited = await self.log.appender.append(entry, wait=wait)
        if has_waited:
            self._since_yield = 0
        elif not entry.rows:
            await trio.lowlevel.checkpoint()
        await entry.stored()

    async def flush(self) -> None:
        """Wait until every message accepted so far has been acknowledged, has failed or has expired."""
        self._end_lingers()
        for sending in self.log.own_lanes():
            if not sending.is_for_sleeper:
                await sending.flush()
        await trio.lowlevel.checkpoint()

    def _end_lingers(self) -> None:
        for sending in self._sending.values():
            sending.writer.end_linger()

    def drop(self, message_id: str | None = None, *, peer: PeerId | None = None) -> int:
        """Drop one message, all messages for a peer, or all messages; they end as failed. Returns how many."""
        dropped = self.begin_drop(message_id, peer)
        self.context.start(partial(_warn_if_too_late, dropped))
        return dropped.count

    def begin_drop(self, message_id: str | None, peer: PeerId | None) -> OutboxDrop:
        """Drop messages like `drop`, but let the caller ask whether they may still arrive. For the daemon."""
        dropped = OutboxDrop(self.log)
        lanes = [each for each in self.log.listed_lanes() if peer in (None, each.peer)]
        if peer in (None, self.host.peer_id):
            self.topics.unaddressed.note_missing()
            if message_id is None:
                for spare in [each for each in self.log.lanes.values() if each.lane == PRECAUTION_LANE]:
                    spare.drop_all(DROPPED)
        if message_id is None:
            self.topics.capture_replacement.give_up(peer)
            for each in lanes:
                dropped.drop(each, None)
            return dropped
        named, _, digits = message_id.rpartition(":")
        lane, number = divmod(int(digits[:20]) if digits.isdecimal() else 0, LANE_SPAN)
        for each in lanes:
            if (each.peer, each.lane) == (named, lane):
                dropped.drop(each, number)
        return dropped

    def lost(self) -> list[OutboxItem]:
        """List the failed and expired messages that are still kept, in the order of their loss, with current ages."""
        now_us, successors = self.context.clock.unix_us(trio.current_time()), self.topics.successors()
        return [
            OutboxItem(
                id=message.id,
                peer=PeerId(message.peer),
                name=message.name,
                topic=message.topic,
                state=DeliveryState(message.state),
                size_bytes=_payload_bytes(message),
                tries=0,
                age_s=max(0.0, (now_us - message.created_us) / 1e6),
                last_error=message.reason,
                may_have_been_taken=message.may_have_been_taken,
                code=message.code,
                successor=successors.get(message.peer),
                ttl_s=message.ttl_ms / 1_000 or delivery_age_s(self.context.limits),
            )
            for message in self._lost.all()
        ]

    async def replay(self, message_id: str | None = None, *, peer: PeerId | None = None, expired: bool = False) -> int:
        """Resend one lost message, all lost messages for a peer, or all of them.

        One whose chosen ``ttl_s`` has ended is resent only by its id, or with ``expired``.
        Each is sent as a new message, with a fresh time to live. Returns how many. Waits while the outbox is full.

        A crash in the middle may leave a message that was accepted among the lost ones, too. Raises StoreError,
        StreamClosedError.
        """
        replayed, successors = 0, self.topics.successors()
        for its in _with_predecessors(peer, successors):
            async with aclosing(self._lost.pages(message_id, its)) as pages:
                async for page in pages:
                    now_us = self.context.clock.unix_us(trio.current_time())
                    chosen = page if expired or message_id else [each for each in page if not each.is_late(now_us)]
                    await self._replay(chosen, successors)
                    replayed += len(chosen)
        await trio.lowlevel.checkpoint()
        return replayed

    async def _replay(self, page: list[LostMessage], successors: Mapping[str, PeerId]) -> None:
        """Append lost messages to the outbox again, remove them from the list of losses, and await their commits."""
        entries = [_ReplayEntry(self.log, each, _heir(each, successors), self.topics.unaddressed) for each in page]
        firsts: dict[PeerSender, int] = {}

        def hand_over() -> None:
            while firsts:
                self.topics.capture_replacement.replayed(*firsts.popitem())

        for entry in entries:
            if not self.log.appender.try_append(entry):
                hand_over()  # before any other task can see those messages
                await self.log.appender.append(entry)
            for lane, receipt in entry.kept:
                if not receipt.head:
                    firsts.setdefault(lane, receipt.number)
        hand_over()
        for entry in entries:
            await entry.stored()

    def forget_lost(self, message_id: str | None = None, *, peer: PeerId | None = None) -> int:
        """Forget one lost message, all lost messages for a peer, or all of them. Returns how many."""
        return sum(self._lost.forget(message_id, each) for each in _with_predecessors(peer, self.topics.successors()))

    def retry_now(self) -> None:
        """Try again now to reach every peer with waiting messages."""
        for sending in self._sending.values():
            sending.dialer.peer_came()

    def statuses(self) -> Statuses:
        """Return an ordered stream of all messages' state changes from now on: ``async with … as statuses``."""
        return Statuses(self._watchers, self._watched)

    def traced(self, log: TraceLog) -> "TracedStatuses":
        """Return a watcher that writes every message's changes of state to a trace."""
        return TracedStatuses(
            self._watchers, self._watched, log, lambda each: self.log.lane(each.peer, each.lane).core.epoch
        )

    def backlogs(self) -> list[Backlog]:
        """List, for a trace, what waits for each member, and the readers here that keep dying."""
        is_reachable = self.context.gate.topology.is_reachable
        waiting = member_backlogs(self.log.listed_lanes(), is_reachable, self.realm_id)
        return [*waiting, *self.context.dying.backlogs(self.realm_id)]

    def _watched(self) -> None:
        """Make the lanes report every change of state only while there is a watcher."""
        for sending in self._sending.values():
            sending.core.reports_all = bool(self._watchers)

    # Watching

    def outbox(self) -> list[OutboxItem]:
        """List the messages that wait, oldest first for each reader. Of a long backlog, only the start is listed."""
        sizes = [len(each.core.unsettled) for each in self.log.listed_lanes() if each.core.unsettled]
        most = 2 * max(self._items_max, _LISTED_MIN)
        return self._first_of_each(most if sum(sizes) <= most else max(1, most // len(sizes)), self.log.listed_lanes())

    def oldest(self) -> list[OutboxItem]:
        """List the oldest message of each reader that is awaited. For the daemon."""
        return self._first_of_each(1, [each for each in self.log.listed_lanes() if not each.is_for_sleeper])

    def filling_rooms(self) -> list[FillingRoom]:
        """Return the rooms of the outbox that are half full of messages which have waited for a while."""
        half_full = (each for each in self.topics.rooms() if each.used_bytes > each.room_bytes * WARN_FROM)
        return [each for each in half_full if sum(size for _, size in each.backlogs) > each.room_bytes * SMALL_SHARE]

    def deadly(self) -> list[DeadlyMessage]:
        """List the messages on which their receivers keep ending. For the daemon."""
        now, found = trio.current_time(), list[DeadlyMessage]()
        for lane in self.log.listed_lanes():
            if crashed := lane.writer.crashes.crashed_on(lane.core.unsettled, now):
                message = lane.core.unsettled[crashed.number]
                found.append(DeadlyMessage(message.id, lane.peer, message.topic or message.name, crashed.crashes))
        return found

    def _first_of_each(self, count: int, lanes: list[PeerSender]) -> list[OutboxItem]:
        now = trio.current_time()
        return [
            OutboxItem(
                id=message.id,
                peer=message.peer,
                name=message.name,
                topic=message.topic,
                state=message.state,
                size_bytes=_payload_bytes(message),
                tries=message.tries,
                age_s=now - message.created_s,
                last_error=(why := _why_waiting(self.topics.capture_replacement, lane, message)).text,
                code=why.code,
                backlog=lane.backlog - at,
                ttl_s=message.ttl_s or delivery_age_s(self.context.limits),
            )
            for lane in lanes
            for at, message in enumerate(islice(lane.core.unsettled.values(), count))
        ]

    def stats(self) -> DeliveryStats:
        """Return the current numbers of pending messages, lost messages and open links."""
        sendings = self.log.listed_lanes()
        return DeliveryStats(
            self._journal.is_durable,
            sum(each.backlog for each in sendings),
            sum(each.backlog_bytes for each in sendings),
            len({each.peer for each in sendings if each.backlog}),
            sum(1 for each in sendings if each.link is not None),
            len(self.inbound.links()),
            len(self._lost),
            self._lost.intended_count,
        )

    def counters(self) -> dict[str, int]:
        """Return the cumulative event counters by name, such as ``messages_accepted``."""
        return {"messages_refused_queue_full": 0, **self.counts}
