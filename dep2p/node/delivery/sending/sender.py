"""The sending end of reliable delivery: keeps one lane's messages in order, and resends them until they complete.

Invariant: while any message is only on disk, new messages join the `DiskTail` too, so they overtake none.
"""

from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from typing import Final, Protocol

import trio
from msgspec import structs

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.errors import StreamClosedError
from dep2p.host.interface import Connection
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receipts import FOR_SLEEPER, UNSTORED, Receipt
from dep2p.node.delivery.sending.dialer import LaneDialer, logger
from dep2p.node.delivery.sending.disk_tail import PAGE_ITEMS, DiskTail
from dep2p.node.delivery.sending.lane import HeldParcels
from dep2p.node.delivery.sending.pager import LanePager
from dep2p.node.delivery.sending.pins import LanePins
from dep2p.node.delivery.sending.writer import LaneWriter
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.lanes import (
    PARCEL_LANES,
    TOPIC_LANES,
    LaneOwner,
    ReaderPool,
    has_link,
    lane_key,
    receiver_name,
)
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.presence import ReceiverPresence
from dep2p.protocols.delivery.sender import DeliveryPolicy, SendWindow
from dep2p.protocols.delivery.states import ENDS, DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.delivery_store import OVERHEAD_BYTES, SendWindowRow
from dep2p.types import PeerId

_NEVER: Final = float("inf")
READ_BYTES: Final = 131_072


class LaneUploads(Protocol):
    """An author's indirect routes to its readers: through a holder, or through the mesh."""

    def run_for(self, lanes: "Sequence[PeerSender]") -> bytes:
        """Return the run id that lets others forward a new message for ``lanes``; empty if it must go directly."""
        ...

    def stored(self, copies: "Sequence[tuple[PeerSender, Receipt]]") -> None:
        """Choose the routes for newly committed messages, just before they enter their lanes.

        ``copies`` has the lane and the receipt for each message and receiving member.
        """

    def added(self, lane: "PeerSender") -> None:
        """Upload a lane's new messages if the lane uses a holder, and end the lane's own link if that is not needed."""

    def recall(self, lane: "PeerSender") -> None:
        """Ask the holder to delete a lane's parcels after a drop or a move, and upload the rest again."""

    def paged_in(self, lane: "PeerSender") -> None:
        """Acknowledge the messages just read from disk that the reader's cursor has already confirmed."""

    def is_sending(self, lane: "PeerSender") -> bool | None:
        """Whether shutdown should wait for a lane. None means: only while its own link makes progress."""
        ...

    async def until_direct(self, lane: "PeerSender") -> None:
        """Wait while a holder or the mesh delivers a lane's messages, until the lane is empty or needs its own link."""

    async def has_waited_for_holder(self, lane: "PeerSender") -> bool:
        """Wait while a holder serves a reader that has just been connected. If True, choose the lane's route again."""
        ...


class LaneLog(Protocol):
    """The part of `MessageLog` that a lane needs in order to send."""

    policy: DeliveryPolicy

    def parcels(self) -> HeldParcels: ...
    async def before_link(self, lane: "PeerSender", connection: Connection) -> None: ...


class LaneOutcomes(Protocol):
    """The part of `LogOutcomes` to which a lane reports what becomes of its messages."""

    def outlasts_member(self, lane: "PeerSender") -> bool: ...
    def fail_all(self, lane: "PeerSender", reason: MessageOutcome) -> None: ...
    def created(self, receipt: Receipt) -> None: ...
    def changed(self, lane: "PeerSender", receipt: Receipt) -> None: ...
    def acknowledged(self, lane: "PeerSender", receipts: list[Receipt]) -> None: ...


class PeerSender:
    """The sending end of one lane, which sends its messages to one member in order until they are acknowledged.

    The oldest messages are in memory, and the rest only on disk. The lane opens a link when it has messages to send.
    """

    def __init__(
        self,
        context: DeliveryContext,
        log: LaneLog,
        outcomes: LaneOutcomes,
        uploads: LaneUploads | None,
        owner: LaneOwner,
        lane: int,
        numbering: SendWindowRow,
    ) -> None:
        self.armed_at = _NEVER
        self.owner: LaneOwner = owner
        self.peer: PeerId = PeerId("") if isinstance(owner, ReaderPool) else owner
        """The member to which the lane sends. A pool's lane is never sent, and has none."""
        self.lane = lane
        self.receiver_name: PeerId = receiver_name(owner)
        self.key: str = lane_key(owner, lane)
        self.core: SendWindow[Receipt] = SendWindow(
            numbering.epoch,
            structs.replace(log.policy, retries_max=NUMBER_MAX) if lane in PARCEL_LANES else log.policy,
            self._changed,
            next_number=numbering.next_number,
            on_acknowledged=self._acknowledged,
        )
        self.tail: DiskTail = DiskTail(context, self.key, self.core, lambda receipt: outcomes.changed(self, receipt))
        self.items: int = 0
        """The number of messages in memory, including those whose commit is pending."""
        self.size_bytes: int = 0
        self.last_topic_number: int = 0
        """No published message in the lane has a higher number."""
        self._log = log
        self._outcomes = outcomes
        self._uploads = uploads if self.peer != context.gate.rights.own and has_link(lane) else None
        self.numbering: int = 0
        """How often the lane has restarted its numbers at 1."""
        self._unexpired_until_s = -_NEVER
        self._is_durable = context.journal.is_durable
        self.came: WaitQueue = WaitQueue()
        """Woken when a page is read, a message's commit ends, or the last backfill from this lane finishes."""
        self._has_unreported_drops = False
        self.is_paused: bool = False
        """While this is true, the lane opens no link. Call `resume` after clearing it."""
        self.link: SessionLink | None = None
        self.last_error: str = ""
        self._context = context
        self.receiver: ReceiverPresence = ReceiverPresence()
        self.pins: LanePins = LanePins(self.came.wake_all)
        self.pager: LanePager = LanePager(context, self)
        self.writer: LaneWriter = LaneWriter(context, self, self.pager)
        self.dialer: LaneDialer = LaneDialer(context, self, self.writer)

    # The app's side

    @property
    def backlog(self) -> int:
        """The number of pending messages, in memory and on disk."""
        return self.items + self.tail.items

    @property
    def backlog_bytes(self) -> int:
        """The size of the pending messages, in memory and on disk."""
        return self.size_bytes + self.tail.size_bytes

    @property
    def is_for_sleeper(self) -> bool:
        """Whether the lane's messages in memory are `FOR_SLEEPER`, from the oldest to the newest."""
        unsettled = self.core.unsettled.values()
        return bool(unsettled and next(iter(unsettled)).flags & next(reversed(unsettled)).flags & FOR_SLEEPER)

    def held_for_neighbours(self, topic: str) -> int:
        """Return how many pending messages are exempt from the lane's limit, because a slow program held them up.

        These are the messages that the member had received but not acknowledged when the last link ended. They must not
        use up its other readers' room. The result is 0 unless a program and another reader share the lane of ``topic``.
        """
        count = self.receiver.left_with
        return count if count and self.lane in TOPIC_LANES and self.serves_several(topic) else 0

    def count(self, items: int, size_bytes: int) -> None:
        """Add to the lane's and the realm's totals of messages in memory. Negative values subtract."""
        self.items += items
        self.size_bytes += size_bytes
        self._context.resident_bytes += size_bytes
        assert self.items >= 0

    def reserve(self, receipt: Receipt) -> None:
        """Give a new message its number before its commit. Call `add` if that succeeds, and otherwise `withdraw`."""
        receipt.number, receipt.lane = self.core.reserve(), self.lane
        if receipt.topic:
            self.last_topic_number = receipt.number
        self.count(1, receipt.size_bytes)

    def withdraw(self, receipt: Receipt) -> None:
        """Release the number and memory that `reserve` took for a message that will not be sent after all."""
        self.core.release(receipt.number)
        self.count(-1, -receipt.size_bytes)
        self.came.wake_all()
        self._context.admission.admit()

    def add(self, receipt: Receipt) -> None:
        """Queue a committed message for sending."""
        if self.put(receipt):
            self.added()

    def put(self, receipt: Receipt) -> bool:
        """Queue a committed message without starting to send, so that a batch can be queued first.

        Returns True if the message entered the send window, in which case the caller must call `added`. Otherwise the
        message waits on disk, or is dropped if it is best-effort and was never stored.
        """
        self._outcomes.created(receipt)
        if self.came.tasks:
            self.came.wake_all()
        if self._context.nursery is None:
            receipt.left()
        if not self._is_durable or (not self.tail.items and self.pager.has_room(1, receipt.number)):
            self.core.add(receipt)
            return True
        if receipt.flags & UNSTORED:
            self._context.counts["messages_dropped_lagging"] += 1
            self.withdraw(receipt)
        else:
            self.count(-1, -receipt.size_bytes)
            self.tail.add(receipt)
            self.pager.note_on_disk(receipt.name, receipt.number)
            if self._uploads is not None:
                self._uploads.added(self)
            self.pager.page_if_needed()
            if self.tail.expiry_s < self.armed_at:
                self._context.due.schedule(self)
        return False

    def drop(self, number: int, reason: MessageOutcome) -> bool:
        """Fail the pending message ``number``, and return whether it was found.

        A message that is only on disk is found only while a program holds its receipt.
        """
        if (held := self.tail.held.get(number)) is not None:
            self.tail.end(held, DeliveryState.FAILED, reason)
        was_there = held is not None or self.core.drop(number, reason)
        self.go_on()
        return was_there

    def finish(self, receipts: list[Receipt]) -> None:
        """Mark messages as acknowledged by another route than the lane's link. Completed ones are skipped."""
        receipts = [each for each in receipts if self.core.unsettled.pop(each.number, None) is not None]
        for each in receipts:
            each.state = DeliveryState.ACKNOWLEDGED
        if self.link is None:
            self.core.unsent.clear()  # a link begins with all that is unsettled
        self._acknowledged(receipts)
        self.go_on()

    def drop_read(self, receipt: Receipt, reason: MessageOutcome) -> None:
        """Fail a message that `read` has returned, even if it is only on disk, unless it already has a final state."""
        if not self.core.drop(receipt.number, reason):
            self.tail.end(receipt, DeliveryState.FAILED, reason)

    def take_out(self, receipts: list[Receipt]) -> list[Receipt]:
        """Remove messages from the lane without giving them a final state, and return those that were still pending."""
        taken: list[Receipt] = []
        for each in receipts:
            if (found := self.core.unsettled.pop(each.number, None)) is not None:
                self.count(-1, -found.size_bytes)
                taken.append(found)
            elif self.tail.take_out(each):
                taken.append(each)
        if taken and self.core.unsent:
            self.core.unsent = deque(each for each in self.core.unsent if each.number in self.core.unsettled)
        return taken

    def drop_all(self, reason: MessageOutcome) -> int:
        """Fail all messages; return how many."""
        dropped = self.tail.clear(reason) + sum(self.core.drop(number, reason) for number in list(self.core.unsettled))
        self.go_on()
        return dropped

    async def flush(self, end: int | None = None) -> None:
        """Wait until all current messages, or those below ``end``, have reached a final state, or the node stops."""
        core, end = self.core, end or self.core.next_number
        while self._context.nursery is not None:
            first = core.oldest
            if (core.paged_from if first is None else first.number) >= end:
                return
            await (self.came.wait() if first is None else first.until_ended())

    def stop(self) -> None:
        """At shutdown, wake the tasks that wait for the lane's messages. In a memory outbox, the messages fail."""
        self.came.wake_all()
        for receipt in [*self.core.unsettled.values(), *self.tail.held.values()]:
            if self._is_durable:
                receipt.left()
            else:
                self.core.drop(
                    receipt.number,
                    MessageOutcome(OutcomeCode.NODE_STOPPED, "this node has stopped, and its outbox is in memory"),
                )

    def _changed(self, receipt: Receipt) -> None:
        if receipt.state in ENDS:
            self.count(-1, -receipt.size_bytes)
        self._outcomes.changed(self, receipt)

    def _acknowledged(self, receipts: list[Receipt]) -> None:
        size = 0
        for receipt in receipts:
            size += len(receipt.head) + len(receipt.body)
            receipt.copies = None  # they refer to each other
            if receipt.waiting is not None:
                receipt.ended()
        self.count(-len(receipts), -size - len(receipts) * OVERHEAD_BYTES)
        if self.receiver.waiting_for_programs:
            self.receiver.on_handled(each.name for each in receipts)
        self._outcomes.acknowledged(self, receipts)

    def go_on(self) -> None:
        """Continue after messages have completed or were backfilled: refill the window, and admit blocked senders."""
        self.leave_old_epoch()
        self.pager.page_if_needed()
        self._context.admission.admit()

    # Reading without sending

    async def read(self, after: int, items_max: int = PAGE_ITEMS) -> list[Receipt]:
        """Return a page of the pending messages numbered above ``after``, from memory or disk. Raises StoreError."""
        later = list(takewhile(lambda each: each.number > after, reversed(self.core.unsettled.values())))
        page, size = later[::-1][:items_max], 0
        for at, each in enumerate(page):
            if (size := size + len(each.body)) > READ_BYTES:
                return page[: at or 1]
        return page or await self.tail.peek(after + 1, items_max, READ_BYTES)

    async def until_stored(self, end: int) -> None:
        """Wait until all messages numbered below ``end`` are committed, so that `read` finds them."""
        while self.core.is_storing(end) or any(each < end for each in self.tail.unfilled.values()):
            await self.came.wait()

    # Paging

    def add_page(self, page: list[Receipt]) -> None:
        """Add messages that were just loaded from disk to the send window, and start sending them."""
        assert not page or page[0].number > next(reversed(self.core.unsettled), 0)
        self.count(len(page), sum(each.size_bytes for each in page))
        for receipt in page:
            self.core.add_stored(receipt)
        if self._uploads is not None:
            self._uploads.paged_in(self)
        if trio.current_time() >= self._unexpired_until_s:
            self.core.on_deadline(trio.current_time())  # an expired message must not be sent
        self.added()

    def removed(self, number: int) -> None:
        """Record that a failed message's deletion is committed, so that the lane's ack floor may move past it."""
        self.core.left(number)
        if not self.core.is_leaving:
            if self._has_unreported_drops:
                self.report_drops()
            self.go_on()

    def report_drops(self) -> None:
        """Send the receiver the new ack floor, once the deletion of dropped messages is committed.

        The receiver then withholds any copies that wait in the seats of absent programs.
        """
        self._has_unreported_drops = self.core.is_leaving
        if not self._has_unreported_drops:
            self.core.report_settled()
            self.writer.write_now()

    # Sending

    def added(self) -> None:
        """Start sending the messages that have entered the send window, and schedule their expiry."""
        if self._uploads is not None:
            self._uploads.added(self)
        if self.link is not None:
            self.writer.added(self.link)
        elif not self.dialer.is_running:
            self.resume()
        self.leave_old_epoch()
        if self.core.expiry_s < self.armed_at:
            self._context.due.schedule(self)

    def resume(self) -> None:
        """Start sending the pending messages, as after a restart or a pause."""
        self.pager.page_if_needed()
        if not has_link(self.lane) or self.is_paused or self.is_orphaned:
            self.core.unsent.clear()
            self._context.due.schedule(self)
        elif self.core.unsettled and not self.dialer.is_running:
            self.dialer.start()
            if self._uploads is not None:
                self._uploads.added(self)
            self._context.due.schedule(self)

    @property
    def is_idle(self) -> bool:
        """Whether the lane can be discarded: it has no pending message, link, dial, waiting task or backfill."""
        has_finished_sending = self.core.is_settled and self.link is None and not self.dialer.is_running
        return has_finished_sending and not self.came and not self.pins

    @property
    def is_orphaned(self) -> bool:
        """Whether the lane's member was removed, and its messages wait for a successor."""
        return self._context.gate.rights.removal(self.peer) is not None and self._outcomes.outlasts_member(self)

    def fail_if_removed(self) -> bool:
        """Fail the lane's messages if the receiver or this node was removed from the realm; return whether one was.

        The messages would otherwise wait until they expire. They stay if another capture or worker may take them.
        """
        rights = self._context.gate.rights
        removal = None if self.peer == rights.own else rights.removal(self.peer)
        if removal is not None:
            self._outcomes.fail_all(self, MessageOutcome(OutcomeCode.MEMBER_GONE, removal))
            self.dialer.skip_backoff()
        return removal is not None

    # What its parts ask of the log

    def serves_several(self, topic: str) -> bool:
        """Whether the member has both a program and another reader on the lane of this topic."""
        return self._context.directory.get(self.peer).shares_lane(topic)

    def parcels(self) -> HeldParcels:
        """Return the component that keeps other authors' parcels on this node."""
        return self._log.parcels()

    async def until_direct(self) -> None:
        """Wait while a holder or the mesh delivers this lane's messages, so that the lane needs no link of its own."""
        if self._uploads is not None:
            await self._uploads.until_direct(self)
            self.resume_expiry()

    async def has_waited_for_holder(self) -> bool:
        """Let a holder finish what it has begun for the connected reader. If True, choose the lane's route again."""
        return self._uploads is not None and await self._uploads.has_waited_for_holder(self)

    async def before_link(self, connection: Connection) -> None:
        """Do what must precede this lane's new link; see `MessageLog.before_link`."""
        await self._log.before_link(self, connection)

    # The epoch

    def leave_old_epoch(self) -> None:
        """End the link once the old epoch has no pending message. The next link sends the rest under a new epoch."""
        if self.link is not None and self.core.is_epoch_over:
            self.dialer.skip_backoff()
            self.link.end(StreamClosedError("the sender begins a new epoch"))

    def renew(self) -> None:
        """Restart the lane's message numbers at 1 under a new epoch, once they are used up and none is pending."""
        self.core.renew(self._context.new_epoch())
        self._context.end_run()
        self.numbering += 1
        self.last_topic_number = 0
        self.pager.renew()
        if self.link is not None:
            self.link.end(StreamClosedError("the sender begins a new epoch"))

    # Time

    def pause_expiry(self, pause_s: float) -> None:
        """Let no message expire for ``pause_s``, while a restarted leaf asks its hub which were already confirmed.

        The lane must have no link.
        """
        self._unexpired_until_s = trio.current_time() + pause_s

    def resume_expiry(self) -> None:
        """End a `pause_expiry` early, and expire the messages that are overdue."""
        if (now := trio.current_time()) < self._unexpired_until_s:
            self._unexpired_until_s = -_NEVER
            self.on_deadline(now)
            self._context.due.schedule(self)

    def next_deadline(self) -> float | None:
        """Return the time of the next retry, expiry or end of a batching delay."""
        at = self.core.next_deadline()
        first = min(_NEVER if at is None else at, self.writer.held_until or _NEVER, self.tail.expiry_s)
        return None if first == _NEVER else max(first, self._unexpired_until_s)

    def on_deadline(self, now: float) -> None:
        """Expire old messages, and resend those without an acknowledgement."""
        before = self._context.counts["messages_retried"]
        self.writer.on_deadline(now)
        self.core.on_deadline(now)
        if now >= self.tail.expiry_s:
            self.tail.expire(now)
        self.go_on()
        if self.core.has_unsent and self.link is not None:
            self.link.pulled.wake()
        if self._context.counts["messages_retried"] != before:
            logger.info("%s has not acknowledged in time: resending", self.peer)
