"""The log of one realm: all that this node has accepted, until each reader has it or its loss is reported.

Accepting is appending: a message enters the lanes of all its readers in one step and one commit, or none of them.
Design: docs/design/log.md.
"""

import logging
import math
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

import trio

from dep2p.base.limits import Limits
from dep2p.base.loading.loggers import RenamedLogger
from dep2p.base.token_bucket import TokenBucket
from dep2p.delivery.ages import MessageAges
from dep2p.delivery.context import DeliveryContext
from dep2p.delivery.entry import LogEntry, SingleEntry
from dep2p.delivery.lost_list import EXPIRED_WHILE_OFF, LostList
from dep2p.delivery.receipts import EXPENDABLE, UNSTORED, Receipt, Statuses
from dep2p.delivery.sender import HeldParcels, LaneUploads, PeerSender, window_items
from dep2p.delivery.tail import PAGE_ITEMS, REACH, stored_receipts
from dep2p.errors import DeliveryQueueFullError, Dep2pError, MessageTooLargeError, ProtocolError, StreamClosedError
from dep2p.errors.outside_text import one_line
from dep2p.host.interface import Host
from dep2p.protocols.delivery.lanes import (
    LANE_SPAN,
    MAIN_LANE,
    PARCEL_LANES,
    PROGRAM_LANES,
    SLOW_LANES,
    UNASKED_LANE,
    choose_lane,
    lane_key,
    split_key,
)
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.protocols.delivery.sender import NOT_TAKEN, DeliveryPolicy
from dep2p.protocols.delivery.states import ENDS, DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.delivery_store import InboxRow, OutboxRow, SendWindowRow
from dep2p.types import PeerId

logger: logging.Logger = RenamedLogger("dep2p.delivery", formerly="dep2p.io")

DROPPED: Final = "dropped by request"
_GIVEN_UP: Final = "it was not kept, because the receiver is absent and has used up its share of the outbox"
_COUNTED: Final = {state: f"messages_{state}" for state in ENDS}
_LOST_LINES_PER_S: Final = 0.1
"""The rate limit for logging lost messages; a summary line counts the suppressed ones."""
_SPARE_UNTIL: Final = 1 / 4
"""Up to this part of its size, the log also keeps messages for leaves and for slow subscriptions."""
_SKIPPED_FROM: Final = 1 / 2
"""From this part of the log's size on, absent readers lose new messages if the publisher can do without them."""
_ABSENT_UNTIL: Final = 7 / 8
"""The rest is kept for readers that are present."""
_RECHECK_S: Final = 0.25
"""Space on disk comes free with a later commit, which may be that of another realm."""
_LAGGING_BYTES: Final = 8 << 20
"""A lane with a larger backlog takes no expendable message."""
_FOR_OTHERS: Final = frozenset((*PARCEL_LANES, *SLOW_LANES))
"""The lanes of messages that this node has not accepted itself."""
_NOT_PUBLISHED: Final = _FOR_OTHERS | {MAIN_LANE, UNASKED_LANE}
_PREFIX_NOTE: Final = "prefix "


class MessageLog:
    """The lanes of one realm, and their bounds."""

    def __init__(self, context: DeliveryContext, host: Host) -> None:
        limits, usual = context.limits, Limits()
        self.context = context
        self.uploads: LaneUploads | None = None
        self.parcels: Callable[[], HeldParcels]
        self.lanes: dict[str, PeerSender] = {}
        """By `lane_key`."""
        self.lost: LostList = LostList(context)
        self.watchers: dict[Statuses, None] = {}
        self.policy: DeliveryPolicy = DeliveryPolicy(
            ack_timeout_s=limits.delivery_ack_timeout_s,
            retries_max=limits.delivery_retries,
            dead_link_s=limits.liveness_interval_s + limits.liveness_timeout_s if limits.liveness_interval_s else 0.0,
            age_max_s=limits.delivery_age_max_s,
        )
        self._host = host
        self._journal = context.journal
        self._counts = context.counts
        self._is_durable = context.journal.is_durable
        self._by_peer: dict[PeerId, list[PeerSender]] = {}
        self._bytes_max = limits.delivery_disk_bytes_max if self._is_durable else 2 * limits.delivery_queue_bytes_max
        self._limits_all_items = limits.delivery_queue_items_max != usual.delivery_queue_items_max
        self._limits_all_bytes = limits.delivery_queue_bytes_max != usual.delivery_queue_bytes_max
        self._lost_lines = TokenBucket(_LOST_LINES_PER_S, burst=8)
        self._lost_unsaid = 0
        """Lost messages since the last line of the log."""

    # Life

    async def restore(self) -> dict[str, InboxRow]:
        """Load the start of each lane, and return the receive windows. Raises StoreError."""
        context = self.context
        stored = await self._journal.load(
            context.realm_id, window_items(context), context.limits.delivery_queue_bytes_max
        )
        context.notes.update(stored.notes)
        context.ages = MessageAges(context.notes, context.note, self._add_downtime)
        heads = {key: stored_receipts(context, key, rows) for key, rows in groupby(stored.rows, attrgetter("peer"))}
        highest = {key: last for key, (_, last) in stored.backlogs.items()}
        for each in stored.lost:  # held and skipped messages have numbers beyond their window's
            lane, number = divmod(each.number, LANE_SPAN)
            key = lane_key(PeerId(each.peer), lane)
            highest[key] = max(number, highest.get(key, 0))
        for key, window in stored.windows.items():
            epoch = window.epoch if key in heads else context.new_epoch()
            sending = self._add_lane(
                *split_key(key), SendWindowRow(epoch, max(window.next_number, highest.get(key, 0) + 1))
            )
            if key in heads:
                _restore_lane(sending, heads[key], window.next_number, *stored.backlogs[key])
            if sending.lane in SLOW_LANES:  # its subscription has ended with the last run
                context.drops.lose("messages_dropped_slow_program", sending.drop_all(DROPPED))
        self.lost.restore(stored.lost, stored.shelved)
        if count := sum(each.backlog for each in self.lanes.values()):
            self._counts["messages_restored"] += count
            logger.info("the outbox has %d stored messages for %d readers", count, len(heads))
        return stored.inboxes

    def _add_downtime(self, off_s: float) -> None:
        for lane in self.lanes.values():
            lane.core.make_older(self.context.ages.started_s, off_s)
            self.context.due.schedule(lane)

    def stop(self) -> None:
        """Wake all waiters, because no message will complete any more."""
        self.context.ages.store()
        for lane in list(self.lanes.values()):
            lane.stop()
        for watcher in list(self.watchers):
            watcher.close()
        self.context.admission.admit()

    # Lanes

    def lane(self, peer: PeerId, lane: int) -> PeerSender:
        """Return a lane, which is made if it is new."""
        found = self.lanes.get(lane_key(peer, lane))
        return found or self._add_lane(peer, lane, SendWindowRow(self.context.new_epoch(), 1))

    def lanes_of(self, peer: PeerId) -> Sequence[PeerSender]:
        """Return the lanes of one member."""
        return tuple(self._by_peer.get(peer, ()))

    def own_lanes(self) -> list[PeerSender]:
        """Return the lanes of the messages that this node has accepted itself."""
        return [each for each in self.lanes.values() if each.lane not in _FOR_OTHERS]

    def is_caught_up(self, peer: PeerId) -> bool:
        """Whether no published message waits for a member."""
        return not any(each.backlog for each in self.lanes_of(peer) if each.lane not in _NOT_PUBLISHED)

    def lane_of_topic(self, peer: PeerId, topic: str, lanes: range, subscribed: frozenset[str]) -> PeerSender:
        """Return the one of a member's ``lanes`` that keeps a topic in order; see `choose_lane`."""
        context = self.context
        busy = {
            context.notes.get(_PREFIX_NOTE + each.key, b"").decode(): each.lane
            for each in self._by_peer.get(peer, ())
            if each.lane in lanes and (each.backlog or each in context.admission.lines)
        }
        prefix, number = choose_lane(topic, lanes, busy, subscribed)
        chosen = self.lane(peer, number)
        if prefix not in busy:
            context.note(_PREFIX_NOTE + chosen.key, prefix.encode() or None)
        return chosen

    def _add_lane(self, peer: PeerId, lane: int, numbering: SendWindowRow) -> PeerSender:
        made = PeerSender(self.context, self, peer, lane, numbering)
        made.core.reports_all = bool(self.watchers)
        self.lanes[made.key] = made
        self._by_peer.setdefault(peer, []).append(made)
        return made

    def _forget_idle(self) -> None:
        for peer in [peer for peer, lanes in self._by_peer.items() if all(each.is_idle for each in lanes)]:
            for each in self._by_peer.pop(peer):
                del self.lanes[each.key]

    def is_connected(self, peer: PeerId) -> bool:
        """Whether the peer is this node, or has a connection to it."""
        return peer == self._host.peer_id or bool(self._host.connections(peer))

    def is_gone(self, lane: PeerSender, handler: str = "") -> bool:
        """Whether a reader, or its handler of this name, is absent and not expected within moments."""
        peer, host = lane.peer, self._host
        has_way = bool(lane.backlog) and (bool(host.addrs(peer)) or self.context.gate.topology.may_answer(peer))
        is_known_down = not self.is_connected(peer) and (host.dial_failure(peer) is not None or not has_way)
        return lane.is_gone(handler, is_known_down=is_known_down)

    # Appending

    async def append(self, entry: LogEntry, *, wait: bool = True) -> bool:
        """Give a message its place in the order, and return whether it waited for that. `LogEntry.stored` follows.

        Raises DeliveryQueueFullError without ``wait``, MessageTooLargeError, StreamClosedError when this node stops,
        and what `LogEntry.write` raises. It is a checkpoint only if it waits.
        """
        limits = self.context.limits
        if entry.size_bytes > min(limits.delivery_queue_bytes_max, self._bytes_max):
            raise MessageTooLargeError(f"a message of {entry.size_bytes} bytes is larger than the whole outbox")
        if len(self._by_peer) > limits.peers_known_max:
            self._forget_idle()
        if (full := self.attempt(entry, None)) is not None:
            full.write_now()
            if not wait:
                raise self._refusal(full)
            await self.context.admission.wait(full, partial(self.attempt, entry))
        if entry.error is not None and not entry.receipts:
            raise entry.error
        return full is not None

    def try_append(self, entry: LogEntry) -> bool:
        """Do `append` unless that would wait or raise."""
        return self.attempt(entry, None) is None and entry.error is None

    @property
    def has_spare_room(self) -> bool:
        """Whether the log is far from the bounds of this node's own messages."""
        used = self._journal.store.used_bytes if self._is_durable else self.context.resident_bytes
        return used < self._bytes_max * _SPARE_UNTIL

    def is_far_from_bounds(self, lanes: Sequence[PeerSender], size_bytes: int) -> bool:
        """Whether long-lived messages of this size together need no admission."""
        context = self.context
        is_open = self._is_durable and context.nursery is not None and not context.is_draining
        is_limited = self._limits_all_items or self._limits_all_bytes or bool(context.admission.lines)
        has_room = self._journal.store.used_bytes + size_bytes < self._bytes_max * _SPARE_UNTIL
        return (
            is_open and has_room and not is_limited and all(each.core.next_number < NUMBER_MAX // 2 for each in lanes)
        )

    def append_direct(self, entry: SingleEntry) -> bool:
        """Do `append` on disk for a direct message whose turn it is. Returns False near any bound."""
        lane, new = entry.lane, entry.receipt
        context, core, size = self.context, lane.core, new.size_bytes
        if (
            context.nursery is None
            or context.is_draining
            or lane.tail.items
            or lane.items >= context.limits.delivery_queue_items_max
            or lane.size_bytes + size > context.limits.delivery_queue_bytes_max
            or self._journal.store.used_bytes + size > self._bytes_max * _SKIPPED_FROM
            or core.next_number > NUMBER_MAX
        ):
            return False
        number = new.number = core.reserve()
        lane.count(1, size)
        at_us, ttl_ms = context.ages.stamp_us(new.created_s), round(new.ttl_s * 1_000)
        row = OutboxRow(context.realm_id, lane.key, number, at_us, new.name, "", new.head, new.flags, new.body, ttl_ms)
        entry.rows = (row,)
        self._journal.add(entry)
        return True

    def _refusal(self, full: PeerSender) -> DeliveryQueueFullError:
        self._counts["messages_refused_queue_full"] += 1
        return DeliveryQueueFullError(
            f"the outbox is full: {full.backlog} messages wait for {full.peer}. Wait for some to complete, or raise "
            "delivery_queue_items_max, delivery_queue_bytes_max or delivery_disk_bytes_max in [limits]"
        )

    def attempt(self, entry: LogEntry, first_of: Hashable | None) -> PeerSender | None:
        """See `Attempt`."""
        full = self._try_to_append(entry, first_of)
        if full is not None and entry.is_from_client and (full.lane == UNASKED_LANE or self.is_gone(full)):
            entry.error = self._refusal(full)
            return None
        return full

    def _try_to_append(self, entry: LogEntry, first_of: Hashable | None) -> PeerSender | None:
        context = self.context
        if context.nursery is None or context.is_draining:
            entry.error = StreamClosedError(
                "this node no longer accepts messages: it is stopping, or has left the realm"
            )
            return None
        lanes, lines, skipped = entry.lanes(), context.admission.lines, set[PeerSender]()
        used = self._journal.store.used_bytes if self._is_durable else context.resident_bytes
        part = (used + entry.size_bytes) / self._bytes_max
        for lane in lanes:
            is_full = self.is_full(lane, entry.name, entry.size_bytes, math.inf if entry.is_long_lived else entry.ttl_s)
            if entry.is_expendable:
                if is_full or part > _ABSENT_UNTIL or lane.size_bytes + lane.tail.size_bytes > _LAGGING_BYTES:
                    skipped.add(lane)
            elif (is_full or part > _SKIPPED_FROM) and entry.may_skip(lane):
                skipped.add(lane)
            elif is_full or (first_of is None and lane in lines):
                return lane
            elif part > _ABSENT_UNTIL and not self._may_use_reserve(lane, entry.name, part):
                context.admission.admit_soon(trio.current_time() + _RECHECK_S)
                context.due.schedule(context.admission)
                return lane
        try:
            entry.receipts = entry.write(lanes)
        except (Dep2pError, ValueError) as error:
            entry.error = error
        else:
            self.store(entry, lanes, skipped)
        return None

    def _may_use_reserve(self, lane: PeerSender, name: str, part: float) -> bool:
        """An empty lane of a connected member always takes a message, so a full log only slows those that read."""
        if lane.backlog:
            return part <= 1 and lane.is_present(name)
        return part <= 1 or self.is_connected(lane.peer)

    def is_full(self, lane: PeerSender, name: str, size_bytes: int, ttl_s: float) -> bool:
        """Whether a lane is at its own limits for such a message."""
        limits, core = self.context.limits, lane.core
        if core.next_number > NUMBER_MAX and core.is_settled:
            lane.renew()
        if core.next_number > NUMBER_MAX or (not self._is_durable and core.is_full):
            return True
        if lane.lane >= PROGRAM_LANES.start and self._is_durable:  # these limits are for what this node sends
            return False
        is_brief = ttl_s <= limits.delivery_age_max_s
        # Messages for a missing program leave as much room again for the member's other programs.
        times = 2 if lane.waiting_for_programs and not lane.is_waiting_for_program(name) else 1
        if (is_brief or self._limits_all_items) and lane.backlog >= times * limits.delivery_queue_items_max:
            return True
        size_bytes += lane.size_bytes + lane.tail.size_bytes
        return (is_brief or self._limits_all_bytes) and size_bytes > times * limits.delivery_queue_bytes_max

    def store(self, entry: LogEntry, lanes: Sequence[PeerSender], skipped: set[PeerSender]) -> None:
        """Number and write the receipts of an admitted entry, each in its lane."""
        entry.kept = kept = list[tuple[PeerSender, Receipt]]()
        for lane, receipt in zip(lanes, entry.receipts, strict=True):
            if lane not in skipped:
                lane.reserve(receipt)
                kept.append((lane, receipt))
            elif entry.is_expendable:
                self._counts["messages_dropped_lagging"] += 1
            else:
                self._give_up(lane, receipt)
        if entry.is_expendable:
            for lane, receipt in kept:
                receipt.flags = EXPENDABLE if lane.tail.items or lane.items > PAGE_ITEMS else EXPENDABLE | UNSTORED
        if not (kept and self._is_durable):
            entry.accept()
            return
        context, first = self.context, kept[0][1]
        now_us, ttl_ms = (
            context.ages.stamp_us(trio.current_time() if first.head else first.created_s),
            round(first.ttl_s * 1_000),
        )
        name, topic = (first.name, first.topic) if first.head else ("", "")  # so records of all topics share rows
        entry.rows = [
            OutboxRow(
                context.realm_id, lane.key, each.number, now_us, name, topic, each.head, each.flags, each.body, ttl_ms
            )
            for lane, each in kept
            if not each.flags & UNSTORED
        ]
        self._journal.add(entry)  # also without rows, to follow the messages that are being written

    def _give_up(self, lane: PeerSender, receipt: Receipt) -> None:
        """Fail a new message without sending it. It gets a number all the same, for its receipt and for `replay`."""
        receipt.number, receipt.lane = lane.core.reserve(), lane.lane
        lane.core.release(receipt.number)
        receipt.state, receipt.reason = DeliveryState.FAILED, _GIVEN_UP
        self.created(receipt)
        self._counts["messages_given_up_absent"] += 1
        self.changed(lane, receipt)

    # What becomes of messages

    def created(self, receipt: Receipt) -> None:
        """Report a message that was accepted."""
        self._counts["messages_accepted"] += 1
        if self.watchers:
            self.notify_watchers(receipt, DeliveryState.CREATED)

    def acknowledged(self, lane: PeerSender, receipts: list[Receipt]) -> None:
        """Remove the messages of one acknowledgement."""
        self._counts["messages_acknowledged"] += len(receipts)
        self.context.gaps.review(lane.peer)
        if self._is_durable:
            self._journal.remove_all(self.context.realm_id, lane.key, [receipt.number for receipt in receipts])
        if self.watchers:
            for receipt in receipts:
                self.notify_watchers(receipt, DeliveryState.ACKNOWLEDGED)

    def changed(self, lane: PeerSender, receipt: Receipt) -> None:
        """Act on a message's new state, other than acknowledged."""
        state, number = receipt.state, receipt.number
        if state in ENDS:
            harmless = _harmless_end(receipt)
            if lane.lane in PARCEL_LANES and state is DeliveryState.FAILED:
                self.parcels().on_failure(lane.peer)
            self._counts[harmless or _COUNTED[state]] += 1
            lost = None if receipt.reason == DROPPED or harmless else self._lose(receipt)
            if self._is_durable:
                lane.core.leave(number)
                self._journal.remove(self.context.realm_id, lane.key, number, partial(lane.removed, number), lost=lost)
            receipt.ended()
        elif state is DeliveryState.RETRYING:
            self._counts["messages_retried"] += 1
        if self.watchers:
            self.notify_watchers(receipt, state)

    def _lose(self, message: Receipt) -> LostMessage:
        """Keep a message that failed or expired, and report it."""
        ended_us = self.context.clock.unix_us(trio.current_time())
        age_s = trio.current_time() - message.created_s
        expiry_s = message.created_s + (message.ttl_s or self.policy.age_max_s)
        if message.state is DeliveryState.EXPIRED and expiry_s <= self.context.ages.started_s:
            message.reason = EXPIRED_WHILE_OFF
        lost = LostMessage(
            peer=message.peer,
            number=message.lane * LANE_SPAN + message.number,
            created_us=ended_us - round(age_s * 1e6),
            ended_us=ended_us,
            name=message.name,
            topic=message.topic,
            head=message.head,
            flags=message.flags,
            body=message.body,
            ttl_ms=round(message.ttl_s * 1_000),
            state=message.state.value,
            reason=message.reason,
            may_have_been_taken=message.may_have_been_taken,
        )
        if message.lane == UNASKED_LANE:
            with suppress(ProtocolError):  # the store has damaged it
                served = decode_topic_record(message.body).served or ()
                self.context.gaps.add_unasked(message.topic, list(dict.fromkeys([message.peer, *map(PeerId, served)])))
        elif message.topic and not (message.was_refused or message.reason == NOT_TAKEN):
            self.context.gaps.add(message.peer, message.topic)
        self.lost.add(lost)
        self._lost_unsaid += 1
        if not self._lost_lines.take(trio.current_time()):
            also = f" (and {self._lost_unsaid - 1} others before it)" if self._lost_unsaid > 1 else ""
            self._lost_unsaid = 0
            logger.warning(
                "a reliable message %r to %s was lost after %.0f s%s: %s; see `dep2p outbox ls --failed`",
                message.topic or message.name,
                message.peer,
                age_s,
                also,
                one_line(message.reason),
            )
        return lost

    def take_back(self, message: LostMessage) -> None:
        """Count a message as lost no more, neither in the list nor in the gap that its reader has yet to get."""
        self.lost.remove([message])
        self.context.gaps.remove(PeerId(message.peer), {message.topic: 1})

    def take_back_loss(self, message: LostMessage) -> None:
        """Forget a lost message whose acknowledgement has come after all."""
        self.take_back(message)
        self._counts["messages_acknowledged_late"] += 1
        if self.context.trace_log is not None:
            from dep2p.delivery.trace_events import trace_late_acknowledgement

            epoch = self.lane(PeerId(message.peer), message.number // LANE_SPAN).core.epoch
            trace_late_acknowledgement(self.context.trace_log, message, epoch, self.context.realm_id)

    def notify_watchers(self, message: Receipt, state: DeliveryState) -> None:
        """Report a change to those that follow all of them."""
        for watcher in () if message.lane in _FOR_OTHERS else self.watchers:
            watcher.record(message, state, self.context.realm_id)


def _harmless_end(message: Receipt) -> str:
    """Return the counter for a message whose failure is no loss that this node reports; otherwise nothing."""
    if message.lane in PARCEL_LANES:
        return "parcels_left_to_author"
    if message.flags & EXPENDABLE:
        return "messages_dropped_lagging"
    return "messages_left_to_repair" if message.is_spare else ""


def _restore_lane(lane: PeerSender, head: list[Receipt], epoch_end: int, count: int, last: int) -> None:
    head = [each for each in head if each.number < head[0].number + REACH]
    lane.core.restore(head, epoch_end=epoch_end)
    lane.count(len(head), sum(each.size_bytes for each in head))
    lane.last_topic_number = max((each.number for each in head if each.topic), default=0)
    if head[-1].number < last:
        rest, lane.last_topic_number = max(1, count - len(head)), last
        lane.tail.restore(head[-1].number + 1, last, rest, rest * lane.size_bytes // len(head))
