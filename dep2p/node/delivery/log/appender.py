"""Appends messages to the log: a message enters the lanes of all its readers in one step and one commit, or none.

An append has three stages, and only the first may wait:

1. *Admit.* `LogBounds.admit` says for each lane whether the message enters it, skips its reader, or waits for room. A
   waiting message stands in that lane's line (`LogAdmission`), and is tried again from the start, with its lanes
   chosen anew.
2. *Write.* The entry builds its receipts. A publish gets its seqno only now, so each lane is in the order of seqnos.
3. *Store.* Each receipt gets its number in its lane, and the rows go to the journal. After the commit, the journal
   calls `LogEntry.accept`, and only then is the message sent.
"""

import math
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import partial
from typing import Final, cast

import trio

from dep2p.errors import DeliveryQueueFullError, Dep2pError, MessageTooLargeError, StreamClosedError
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.log.bounds import LogBounds
from dep2p.node.delivery.log.entry import LogEntry, SingleEntry
from dep2p.node.delivery.log.outcomes import LogOutcomes
from dep2p.node.delivery.log.topic_side import TopicSide
from dep2p.node.delivery.receipts import DISPENSABLE, EXPENDABLE, FOR_SLEEPER, UNSTORED, Receipt
from dep2p.node.delivery.sending.disk_tail import PAGE_ITEMS
from dep2p.node.delivery.sending.rows import stored_ttl
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import PRECAUTION_LANE, UNASKED_LANE
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.states import PATIENCE_S, DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.delivery_store import OutboxRow

_ABSENCE_CHECK_S: Final = 10.0
_GIVEN_UP: Final = MessageOutcome(
    OutcomeCode.NO_ROOM,
    "it was not kept, because the receiver is absent or slow, and has used up its share of the outbox",
)


class LogAppender:
    """Appends to one realm's log. ``forget_idle`` and ``is_gone`` are the methods of `MessageLog`."""

    def __init__(
        self,
        context: DeliveryContext,
        topics: Callable[[], TopicSide],
        bounds: LogBounds,
        outcomes: LogOutcomes,
        forget_idle: Callable[[], None],
        is_gone: Callable[[PeerSender, str], bool],
    ) -> None:
        self._context = context
        self._topics = topics
        self._bounds = bounds
        self._outcomes = outcomes
        self._forget_idle = forget_idle
        self._is_gone = is_gone
        self._journal = context.journal
        self._counts = context.counts
        self._is_durable = context.journal.is_durable

    async def append(self, entry: LogEntry, *, wait: bool = True) -> bool:
        """Append a message, and return whether it had to wait for room. Await `LogEntry.stored` for the commit.

        Raises DeliveryQueueFullError without ``wait``, MessageTooLargeError, StreamClosedError when this node stops,
        and what `LogEntry.write` raises. It is a checkpoint only if it waits. A program's message (`LogEntry.called_s`)
        is also refused when its time to live ends, or once it has waited `PATIENCE_S` for a reader that is absent.
        """
        if entry.size_bytes > self._bounds.message_bytes_max:
            raise MessageTooLargeError(
                f"a message of {entry.size_bytes} bytes is larger than the whole outbox. Raise [limits] "
                "delivery_queue_bytes_max and delivery_disk_bytes_max above that, and restart the node"
            )
        self._forget_idle()
        entry.may_wait = wait and entry.called_s is not None
        admission = self._context.admission
        # A reader ends, or comes to count as absent, without an event that retries the waiting messages. They must get
        # that verdict first, or the new message would pass them on its way to the other readers.
        admission.admit()
        full = cast(PeerSender | None, admission.lane_ahead(entry.sequence)) or self._attempt(entry, None)
        if full is not None:
            full.writer.write_now()  # a batch that the lane holds back would only delay the room
            if not wait:
                raise self._refusal(full)
            await self._wait_for_room(entry, full)
        if entry.error is not None and not entry.receipts:  # with receipts it is the commit's, which `stored` raises
            raise entry.error
        return full is not None

    async def _wait_for_room(self, entry: LogEntry, full: PeerSender) -> None:
        """Stand in a full lane's line until the message is appended or has an error, or until it expires."""
        admission, attempt, expiry_s = self._context.admission, partial(self._attempt, entry), math.inf
        if entry.called_s is not None:
            expiry_s = entry.called_s + (entry.ttl_s or math.inf)
            attempt = partial(self.attempt_until, until_s := entry.called_s + PATIENCE_S, entry)
            admission.admit_soon(until_s)
            self._context.due.schedule(admission)
        with trio.move_on_at(expiry_s) as waiting:  # not part of the attempt, since only a line's first gets one
            await admission.wait(full, attempt, entry.sequence, entry.name)
        if waiting.cancelled_caught:
            raise self._refusal(full)

    def try_append(self, entry: LogEntry) -> bool:
        """Append a message unless `append` would wait or raise, and return whether it was appended."""
        return self._attempt(entry, None) is None and entry.error is None

    def append_moved(self, entry: LogEntry) -> None:
        """Append a message that moves from another lane, without checking the limits."""
        lanes = entry.lanes()
        entry.receipts = entry.write(lanes)
        self._store(entry, lanes, set())

    def append_direct(self, entry: SingleEntry) -> bool:
        """Append a message for a single peer to a durable outbox by the fast path, and return whether that worked.

        Near a limit or during shutdown, nothing is changed and the result is False. The caller ensures that no earlier
        message is waiting for room.
        """
        lane, new = entry.lane, entry.receipt
        context, core, size = self._context, lane.core, new.size_bytes
        if context.nursery is None or context.is_closed:
            return False
        is_lane_long = (
            lane.tail.items
            or lane.items >= context.limits.delivery_queue_items_max
            or lane.size_bytes + size > context.limits.delivery_queue_bytes_max
        )
        if is_lane_long:
            return False
        needs_space_check = self._journal.store.used_bytes + size > self._bounds.unchecked_bytes
        if needs_space_check or core.next_number > NUMBER_MAX:
            return False
        number = new.number = core.reserve()
        lane.count(1, size)
        at_us, (flag, ttl_ms) = context.ages.stamp_us(new.created_s), stored_ttl(context, new)
        row = OutboxRow(
            context.realm_id, lane.key, number, at_us, new.name, "", new.head, new.flags | flag, new.body, ttl_ms
        )
        entry.rows = (row,)
        self._journal.add(entry)
        return True

    # Admitting

    def _attempt(self, entry: LogEntry, first_of: Hashable | None) -> PeerSender | None:
        """Try to append a message without waiting.

        Returns the full lane to wait for, or None if the message was appended or ``entry.error`` was set. ``first_of``
        is the lane in whose waiting line the message is first, or None on the first try.
        """
        if self._context.nursery is None or self._context.is_closed:
            entry.error = StreamClosedError(
                "this node no longer accepts messages: it is stopping, or has left the realm"
            )
            return None
        lanes, skipped = entry.lanes(), set[PeerSender]()
        for lane in lanes:
            # A client's message never waits for unknown readers, so it has no place behind the programs that do.
            passes_line = entry.is_from_client and lane.lane == UNASKED_LANE
            if lane.receiver.waiting_for_programs and not passes_line:
                passes_line = self._waits_only_for_other_programs(lane, entry.name)
            if not self._is_durable and lane.core.is_full and not lane.receiver.is_waiting_for_program(entry.name):
                lane.pager.give_way()  # old messages for a missing program must not block the member's others
            verdict = self._bounds.admit(entry, lane, is_in_line=first_of is not None or passes_line)
            if verdict == "skip":
                skipped.add(lane)
            elif verdict == "wait":
                if not (entry.is_from_client and self._is_stalled(lane, "")):
                    return lane
                entry.error = self._refusal(lane)  # an MQTT client would only time out
                return None
        self.append_admitted(entry, lanes, skipped)
        return None

    def attempt_until(self, until_s: float, entry: LogEntry, first_of: Hashable | None) -> PeerSender | None:
        """Like `_attempt`, but from ``until_s`` on refuse a message whose reader is absent, and may be so for weeks."""
        if (full := self._attempt(entry, first_of)) is None:
            return None
        now, admission = trio.current_time(), self._context.admission
        if now >= until_s and self._is_stalled(full, entry.name):
            entry.error = self._refusal(full)
            return None
        admission.admit_soon(until_s if now < until_s else now + _ABSENCE_CHECK_S)
        self._context.due.schedule(admission)
        return full

    def _is_stalled(self, lane: PeerSender, name: str) -> bool:
        """Whether no room is to be expected soon, because the lane's reader is unknown or absent."""
        return lane.lane == UNASKED_LANE or self._is_gone(lane, name)

    def _waits_only_for_other_programs(self, lane: PeerSender, name: str) -> bool:
        """Whether a lane's waiting line is all for missing programs, and ``name`` is not. Its reader would pass over
        those messages too."""
        is_missing, line = lane.receiver.is_waiting_for_program, self._context.admission.lines.get(lane, ())
        return not is_missing(name) and all(is_missing(each.name) for each in line)

    def _refusal(self, full: PeerSender) -> DeliveryQueueFullError:
        self._counts["messages_refused_queue_full"] += 1
        awaited = "a hub to say who else subscribes" if full.lane == UNASKED_LANE else full.peer
        return DeliveryQueueFullError(
            f"the outbox is full: {full.backlog} messages wait for {awaited}. Wait for some to complete, or raise "
            "delivery_queue_items_max, delivery_queue_bytes_max or delivery_disk_bytes_max in [limits]"
        )

    # Writing and storing

    def append_admitted(self, entry: LogEntry, lanes: list[PeerSender], skipped: Collection[PeerSender] = ()) -> None:
        """Append an entry that has passed the checks for room. A failure is stored in ``entry.error``."""
        try:
            entry.receipts = entry.write(lanes)
        except (Dep2pError, ValueError) as error:
            entry.error = error
        else:
            self._store(entry, lanes * entry.items, skipped)

    def _store(self, entry: LogEntry, lanes: Sequence[PeerSender], skipped: Collection[PeerSender]) -> None:
        """Give an entry's messages their numbers in their lanes, and queue them for the next commit.

        ``lanes`` has the lane for each of ``entry.receipts``. Those in ``skipped`` have no room.
        """
        entry.kept = kept = list[tuple[PeerSender, Receipt]]()
        for lane, receipt in zip(lanes, entry.receipts, strict=True):
            if lane in skipped:
                self._skip(entry, lane, receipt)
                continue
            lane.reserve(receipt)
            if entry.is_dispensable(lane):
                receipt.flags |= DISPENSABLE | FOR_SLEEPER if entry.is_for_sleeper(lane) else DISPENSABLE
            kept.append((lane, receipt))
        self._bounds.note_growth()
        self._bounds.shared_lanes.add(kept)
        if entry.is_expendable:
            for lane, receipt in kept:  # it needs the disk only to wait behind a backlog that does not fit in memory
                receipt.flags = EXPENDABLE if lane.tail.items or lane.items > PAGE_ITEMS else EXPENDABLE | UNSTORED
        if len(kept) > entry.items:  # a shared route pays only for a message with several readers
            entry.uploads = self._topics().uploads
        if not (kept and self._is_durable):
            entry.accept()
            return
        realm, first = self._context.realm_id, kept[0][1]
        at_us, (flag, ttl_ms) = self._context.ages.stamp_us(first.created_s), stored_ttl(self._context, first)
        # A publish has its topic in its body. Without it in the columns, the messages of all topics can share rows.
        name, topic = (first.name, first.topic) if first.head else ("", "")
        entry.rows = [
            OutboxRow(realm, lane.key, each.number, at_us, name, topic, each.head, each.flags | flag, each.body, ttl_ms)
            for lane, each in kept
            if not each.flags & UNSTORED
        ]
        self._journal.add(entry)  # also without rows, to follow the messages that are being written

    def _skip(self, entry: LogEntry, lane: PeerSender, receipt: Receipt) -> None:
        """Give up a new message for one reader, whose lane has no room."""
        if lane.lane == PRECAUTION_LANE:  # it was only a spare copy
            if lane.owner == self._context.gate.rights.own:
                self._topics().unaddressed.note_missing()
            receipt.state, receipt.outcome = DeliveryState.FAILED, _GIVEN_UP
        elif entry.is_expendable:
            self._counts["messages_dropped_lagging"] += 1
        else:
            receipt.flags |= FOR_SLEEPER if entry.is_for_sleeper(lane) else 0
            # It is never sent, but its receipt and a replay need a number.
            receipt.number, receipt.lane = lane.core.reserve(), lane.lane
            lane.core.release(receipt.number)
            receipt.state, receipt.outcome = DeliveryState.FAILED, _GIVEN_UP
            self._outcomes.created(receipt)
            self._counts["messages_gave_way" if receipt.flags & FOR_SLEEPER else "messages_given_up_absent"] += 1
            self._outcomes.changed(lane, receipt)
