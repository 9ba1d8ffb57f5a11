"""The sending end of reliable delivery: one lane of the log, and the link that carries it.

Invariant: a lane has at most one task that opens links, and one that pages in its tail, because `_is_kept` and
`_is_paging` are set in the step that starts each. A new message joins the tail while that has any, so it overtakes none
that is only on disk.
"""

import logging
from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Final, Protocol

import trio
from msgspec import structs

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.base.loading.loggers import RenamedLogger
from dep2p.delivery.context import DeliveryContext
from dep2p.delivery.receipts import UNSTORED, Receipt
from dep2p.delivery.sending.disk_tail import PAGE_ITEMS, REACH, DiskTail
from dep2p.delivery.sending.frames import FrameWriter
from dep2p.errors import Dep2pError, ProtocolError, StoreError, StreamClosedError
from dep2p.host.interface import Connection
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PARCEL_LANES, PROGRAM_LANES, TOPIC_LANES, has_link, lane_key
from dep2p.protocols.delivery.records import RECORDS_MAX
from dep2p.protocols.delivery.sender import DeliveryPolicy, SendWindow
from dep2p.protocols.delivery.states import ENDS, DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX, Hello, decode_ack, encode_hello
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.protocols.timing.backoff import Backoff
from dep2p.protocols.timing.linger import BATCH_BYTES, linger_s
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.storage.delivery_store import OVERHEAD_BYTES, SendWindowRow
from dep2p.types import PeerId

logger: logging.Logger = RenamedLogger("dep2p.delivery", formerly="dep2p.io")

_ACK: Final = int(FrameType.ACK)
_BACKOFF: Final = Backoff(first_s=0.2, max_s=30.0)
_NEVER: Final = float("inf")
RESTART_S: Final = 10.0
"""A receiver that has just left is expected back for this many seconds; meanwhile it does not count as gone."""
_LAST_DIAL_S: Final = 0.25
"""How long a lane still waits for its own dial once the peer is connected."""
_BATCH_ITEMS: Final = 64
"""The most messages in one write."""
_WINDOW_BYTES: Final = 1 << 20
"""The memory that a lane with a link may always use."""
READ_BYTES: Final = 131_072
_WAITING_ITEMS_MAX: Final = 16_384
"""How many messages that wait for a program the others of their lane can pass."""
_PASSED_OVER: Final = f"no program there accepted it, while {REACH:,} later messages were sent"
_MOMENT_S: Final = 0.005
"""The batching delay: how long a blocked app may wait for more room, and its messages for more messages."""


def window_items(context: DeliveryContext) -> int:
    """Return how many messages of a lane are in memory, and so may be unacknowledged."""
    return max(2 * PAGE_ITEMS, min(REACH // 2, context.limits.delivery_queue_items_max))


class LaneUploads(Protocol):
    """An author's ways to its readers besides each lane's own link: through a holder, or through the mesh."""

    def run_for(self, lanes: "Sequence[PeerSender]") -> bytes:
        """Return the `TopicRecord.run` of the message that enters these lanes now."""
        ...

    def stored(self, copies: "Sequence[tuple[PeerSender, Receipt]]") -> None:
        """Choose the routes of copies that were committed together, just before they enter their lanes."""

    def reaches(self, peer: PeerId) -> bool:
        """Whether another way is expected to serve a member to which this node has never been connected."""
        ...

    def added(self, lane: "PeerSender") -> None:
        """Upload a lane's new messages. This ends its own link, if it no longer needs one."""

    def recall(self, lane: "PeerSender") -> None:
        """Have the holder forget a lane's parcels, and upload again what is left of it."""

    def paged_in(self, lane: "PeerSender") -> None:
        """End the messages that were confirmed while they were only on disk."""

    def is_sending(self, lane: "PeerSender") -> bool | None:
        """Whether this node, which stops, should wait for a lane. None: only if its own link is making progress."""
        ...

    async def until_direct(self, lane: "PeerSender") -> None:
        """Return when a lane is empty, or should try a link of its own."""


class HeldParcels(Protocol):
    """A holder's store for other authors."""

    def topics_of(self, body: bytes) -> set[str]:
        """Return the topics in one message of the `PARCEL_LANES`."""
        ...

    def on_cursor(self, reader: PeerId, frame: Frame) -> None:
        """Keep a reader's cursor for its leaf. Raises ProtocolError."""

    def on_failure(self, reader: PeerId) -> None:
        """Give a reader's parcels back to the leaves: one has failed, and the others would overtake it."""


class LaneOwner(Protocol):
    """The log, which reports what becomes of messages."""

    policy: DeliveryPolicy
    uploads: LaneUploads | None
    parcels: Callable[[], HeldParcels]
    serves_several: Callable[[PeerId, str], bool]

    async def before_link(self, connection: Connection) -> None: ...
    async def until_turn(self, lane: "PeerSender") -> None: ...
    def outlasts_member(self, lane: "PeerSender") -> bool: ...
    def fail_all(self, lane: "PeerSender", reason: str) -> None: ...
    def created(self, receipt: Receipt) -> None: ...
    def changed(self, lane: "PeerSender", receipt: Receipt) -> None: ...
    def acknowledged(self, lane: "PeerSender", receipts: list[Receipt]) -> None: ...


class PeerSender:
    """One lane: its first messages in memory, the rest on disk, and a link while some are unsettled."""

    def __init__(
        self, context: DeliveryContext, owner: LaneOwner, peer: PeerId, lane: int, numbering: SendWindowRow
    ) -> None:
        self.armed_at = _NEVER
        self.peer = peer
        self.lane = lane
        self.key: str = lane_key(peer, lane)
        self.core: SendWindow[Receipt] = SendWindow(
            numbering.epoch,
            structs.replace(owner.policy, retries_max=NUMBER_MAX) if lane in PARCEL_LANES else owner.policy,
            self._changed,
            next_number=numbering.next_number,
            on_acknowledged=self._acknowledged,
        )
        self.tail: DiskTail = DiskTail(context, self.key, self.core, lambda receipt: owner.changed(self, receipt))
        self.items: int = 0
        """The messages in memory, with those that are being written."""
        self.size_bytes: int = 0
        self.last_topic_number: int = 0
        """No published message in the lane has a higher number."""
        self._owner = owner
        self._uploads = owner.uploads if peer != context.gate.rights.own and has_link(lane) else None
        self.is_forwarded: bool = False
        """Whether a holder or the mesh serves the reader now."""
        self.numbering: int = 0
        """How often it has begun to count from 1 again."""
        self._unexpired_until_s = -_NEVER
        self._window_items = window_items(context)
        self._is_durable = context.journal.is_durable
        self._is_paging = False
        self.came: WaitQueue = WaitQueue()
        """Woken after each page, each commit of a message, and the last pin."""
        self.pins: int = 0
        """How many backfills copy from this lane."""
        self._after_pins: list[Callable[[], None]] = []
        self.is_paused: bool = False
        """Whether it opens no link until `resume`."""
        self.idle_at_s: float = -_NEVER
        """When the receiver last said that it has reported all results."""
        self._used_until = 0
        self._reach = 0
        self.link: SessionLink | None = None
        self.last_error: str = ""
        self._context = context
        self._counters = context.counts
        self._frames: FrameWriter
        self._is_kept = False
        self._link_needed = trio.Event()
        self._dialing: trio.CancelScope | None = None
        batch_items = RECORDS_MAX if lane == CLIENT_LANE else _BATCH_ITEMS
        self._write_items = max(1, min(batch_items, context.limits.delivery_queue_items_max // 2))
        self.unsent_for_added: int = 0
        """`added` has work to do only when at least this many messages are unsent."""
        self.waiting_for_programs: int = 0
        """How many messages the receiver last reported as waiting for a program."""
        self._has_answered = False
        self._unserved: dict[str, float] = {}
        """The names and topics that no program of the linked receiver takes, each with the end of `RESTART_S`."""
        self._is_unreachable = False
        """Whether an attempt to open a link has failed after `RESTART_S`."""
        self._expected_until_s = -_NEVER
        self._has_results = False
        self._freed = 0
        self._held_until = 0.0
        """The time until which the app is expected to fill its outbox again, and to write itself; 0: nothing is
        expected."""

    # The app's side

    @property
    def backlog(self) -> int:
        """The number of all its messages."""
        return self.items + self.tail.items

    def count(self, items: int, size_bytes: int) -> None:
        """Count messages that come into memory, or with negative numbers leave it."""
        self.items += items
        self.size_bytes += size_bytes
        self._context.resident_bytes += size_bytes

    def reserve(self, receipt: Receipt) -> None:
        """Give a new message its number. `add` or `withdraw` follows."""
        receipt.number, receipt.lane = self.core.reserve(), self.lane
        if receipt.topic:
            self.last_topic_number = receipt.number
        self.count(1, receipt.size_bytes)

    def withdraw(self, receipt: Receipt) -> None:
        """Undo `reserve`."""
        self.core.release(receipt.number)
        self.count(-1, -receipt.size_bytes)
        self.came.wake_all()
        self._context.admission.admit()

    def add(self, receipt: Receipt) -> None:
        """Accept a message: it goes out with other waiting ones."""
        if self.put(receipt):
            self.added()

    def put(self, receipt: Receipt) -> bool:
        """Do `add` for one of several messages. Returns whether it is in the core, so that `added` must follow."""
        self._owner.created(receipt)
        if self.came.tasks:
            self.came.wake_all()
        if self._context.nursery is None:
            receipt.left()
        if not self._is_durable or (not self.tail.items and self._has_room(1, receipt.number)):
            self.core.add(receipt)
            return True
        if receipt.flags & UNSTORED:
            self._counters["messages_dropped_lagging"] += 1
            self.withdraw(receipt)
        else:
            self.count(-1, -receipt.size_bytes)
            self.tail.add(receipt)
            if self._uploads is not None:
                self._uploads.added(self)
            self._page_if_needed()
            if self.tail.expiry_s < self.armed_at:
                self._context.due.schedule(self)
        return False

    def drop(self, number: int, reason: str) -> bool:
        """Fail one message that is in memory, or whose receipt is; return whether it was there."""
        if (held := self.tail.held.get(number)) is not None:
            self.tail.end(held, DeliveryState.FAILED, reason)
        was_there = held is not None or self.core.drop(number, reason)
        self.go_on()
        return was_there

    def finish(self, receipts: list[Receipt]) -> None:
        """Acknowledge messages without a link, unless they have ended."""
        receipts = [each for each in receipts if self.core.unsettled.pop(each.number, None) is not None]
        for each in receipts:
            each.state = DeliveryState.ACKNOWLEDGED
        if self.link is None:
            self.core.unsent.clear()  # a link begins with all that is unsettled
        self._acknowledged(receipts)
        self.go_on()

    def drop_read(self, receipt: Receipt, reason: str) -> None:
        """Fail a message that `read` has returned, unless it has ended."""
        if not self.core.drop(receipt.number, reason):
            self.tail.end(receipt, DeliveryState.FAILED, reason)

    def take_out(self, receipts: list[Receipt]) -> list[Receipt]:
        """Remove messages that `read` has returned, without reporting it. Returns those that had not ended."""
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

    def drop_all(self, reason: str) -> int:
        """Fail all messages; return how many."""
        dropped = self.tail.clear(reason) + sum(self.core.drop(number, reason) for number in list(self.core.unsettled))
        self.go_on()
        return dropped

    async def flush(self, end: int | None = None) -> None:
        """Wait until the messages so far, or those below a number, have ended, or the node stops."""
        core, end = self.core, end or self.core.next_number
        while self._context.nursery is not None:
            first = next(iter(core.unsettled.values()), None)
            if (core.paged_from if first is None else first.number) >= end:
                return
            await (self.came.wait() if first is None else first.until_ended())

    def stop(self) -> None:
        """Wake all that wait for a message, because none will complete any more."""
        self.came.wake_all()
        for receipt in [*self.core.unsettled.values(), *self.tail.held.values()]:
            if self._is_durable:
                receipt.left()
            else:
                self.core.drop(receipt.number, "this node has stopped, and its outbox is in memory")

    def _changed(self, receipt: Receipt) -> None:
        if receipt.state in ENDS:
            self.count(-1, -receipt.size_bytes)
        self._owner.changed(self, receipt)

    def _acknowledged(self, receipts: list[Receipt]) -> None:
        size = 0
        for receipt in receipts:
            size += len(receipt.head) + len(receipt.body)
            receipt.copies = None  # they refer to each other
            if receipt.waiting is not None:
                receipt.ended()
        self.count(-len(receipts), -size - len(receipts) * OVERHEAD_BYTES)
        for receipt in receipts if self._unserved else ():
            self._unserved.pop(receipt.name, None)
        if not self._unserved:
            self.waiting_for_programs = 0
        self._owner.acknowledged(self, receipts)

    def go_on(self) -> None:
        """Act on messages that have ended, or that a backfill has stored."""
        self.leave_old_epoch()
        self._page_if_needed()
        self._context.admission.admit()

    # Reading without sending

    async def read(self, after: int, items_max: int = PAGE_ITEMS) -> list[Receipt]:
        """Return the next messages, also of those that are only on disk. Raises StoreError."""
        later = list(takewhile(lambda each: each.number > after, reversed(self.core.unsettled.values())))
        page, size = later[::-1][:items_max], 0
        for at, each in enumerate(page):
            if (size := size + len(each.body)) > READ_BYTES:
                return page[: at or 1]
        return page or await self.tail.peek(after + 1, items_max, READ_BYTES)

    async def until_stored(self, end: int) -> None:
        """Wait until `read` finds all messages with lower numbers."""
        while self.core.is_storing(end) or any(each < end for each in self.tail.unfilled.values()):
            await self.came.wait()

    def when_unpinned(self, action: Callable[[], None]) -> None:
        """Do something once no backfill needs the stored messages."""
        if self.pins:
            self._after_pins.append(action)
        else:
            action()

    def unpin(self) -> None:
        """Note the end of a backfill from this lane."""
        self.pins -= 1
        if not self.pins:
            actions, self._after_pins = self._after_pins, []
            for each in actions:
                each()
            self.came.wake_all()

    # Paging

    def _has_room(self, items: int, number: int) -> bool:
        """Whether the window takes so many more messages, from this number on."""
        context, unsettled = self._context, self.core.unsettled
        if number >= self._reach:
            self._reach = self.core.settled + REACH
            if number > self._reach:
                return False
        if len(unsettled) + items > self._window_items + self.waiting_for_programs:
            if len(unsettled) + items > self._window_items + _WAITING_ITEMS_MAX or not self._may_pass_program():
                return False
        is_served = self.link is not None or self.is_forwarded
        has_own = not unsettled or (is_served and self.size_bytes < _WINDOW_BYTES)
        return has_own or context.resident_bytes <= context.limits.delivery_queue_bytes_max

    def _may_pass_program(self) -> bool:
        """Whether the window may be full of one slow program's messages, while other readers wait for theirs."""
        first = next(iter(self.core.unsettled.values()), None)
        waits_for_programs = self.lane in TOPIC_LANES or self.lane in PROGRAM_LANES or self.lane == PARCEL_LANES[0]
        if first is None or not (waits_for_programs and self._has_answered):
            return False
        return self._owner.serves_several(self.peer, first.topic)

    def _page_if_needed(self) -> None:
        core = self.core
        if not self.tail.is_readable or self._is_paging:
            return
        if self.lane and self._has_answered and core.paged_from > core.settled + REACH:
            for each in [each for each in core.unsettled.values() if each.number + REACH <= core.paged_from]:
                if each.name in self._unserved:
                    core.drop(each.number, _PASSED_OVER)
        if self._has_room(min(PAGE_ITEMS, self.tail.items), core.paged_from):
            self._is_paging = self._context.start(self._page_in)

    async def _page_in(self) -> None:
        try:
            page = await self.tail.read(_WINDOW_BYTES if self.link is not None else _WINDOW_BYTES // 16)
        except StoreError as error:
            self.last_error = str(error)
            self._counters["reads_failed"] += 1
            await trio.sleep(_BACKOFF.max_s)
        else:
            self.count(len(page), sum(each.size_bytes for each in page))
            for receipt in page:
                self.core.add_stored(receipt)
            if self._uploads is not None:
                self._uploads.paged_in(self)
            if trio.current_time() >= self._unexpired_until_s:
                self.core.on_deadline(trio.current_time())  # an expired message must not be sent
            self.added()
        self._is_paging = False
        self.came.wake_all()
        self.go_on()

    def removed(self, number: int) -> None:
        """Note that the removal of a failed message is on disk."""
        self.core.left(number)
        if not self.core.is_leaving:
            self.go_on()

    # Sending

    def added(self) -> None:
        """Act on a new message in the core."""
        if self._uploads is not None:
            self._uploads.added(self)
        link = self.link
        if link is not None:
            if not self._held_until:
                link.pulled.wake()
            elif len(self.core.unsent) >= self._write_items:
                link.pulled.write_now()
        elif not self._is_kept:
            self.resume()
        self.leave_old_epoch()
        if self.core.expiry_s < self.armed_at:
            self._context.due.schedule(self)

    def write_now(self) -> None:
        """Send waiting messages before the app waits for room."""
        self._hold(0.0)
        if self.link is not None and self.core.has_unsent:
            self.link.pulled.write_now()

    def _hold(self, until: float) -> None:
        self._held_until = until
        self.unsent_for_added = self._write_items if until else 0

    def resume(self) -> None:
        """Send the messages of an earlier run."""
        self._page_if_needed()
        if not has_link(self.lane) or self.is_paused or self._is_orphaned:
            self.core.unsent.clear()
            self._context.due.schedule(self)
        elif self.core.unsettled and not self._is_kept:
            self._is_kept = True
            if self._uploads is not None:
                self._uploads.added(self)
            self._context.start(self._keep_linked)
            self._context.due.schedule(self)

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits, and there is no link."""
        has_finished_sending = self.core.is_settled and self.link is None and not self._is_kept
        return has_finished_sending and not self.came and not self.pins

    def peer_came(self) -> None:
        """Try at once: the peer can be reached now."""
        self._is_unreachable = False
        self._link_needed.set()
        if self._dialing is not None and self._context.gate.verified_connection(self.peer) is not None:
            self._dialing.deadline = min(self._dialing.deadline, trio.current_time() + _LAST_DIAL_S)

    @property
    def _is_orphaned(self) -> bool:
        return self._context.gate.rights.removal(self.peer) is not None and self._owner.outlasts_member(self)

    def fail_if_removed(self) -> bool:
        """Fail all messages if the receiver or this node was removed, since they would only wait until they expire."""
        rights = self._context.gate.rights
        removal = None if self.peer == rights.own else rights.removal(self.peer)
        if removal is not None:
            self._owner.fail_all(self, removal)
            self._link_needed.set()
        return removal is not None

    # Absence

    def is_waiting_for_program(self, name: str) -> bool:
        """Whether the receiver has said that no program takes this name or topic now."""
        return name in self._unserved

    def is_present(self, name: str) -> bool:
        """Whether the receiver answers, and takes messages of this name or topic."""
        return (self._has_answered or self.is_forwarded) and name not in self._unserved

    @property
    def is_unreachable(self) -> bool:
        """Whether attempts to open a link fail."""
        return self._is_unreachable

    def is_gone(self, handler: str, *, is_known_down: bool) -> bool:
        """Whether the receiver, or its handler of this name, is absent and not expected within moments.

        ``is_known_down``: the host knows that a dial in progress is likely to fail.
        """
        if self.is_forwarded:
            return False
        if not self._has_answered:
            return self._is_unreachable or (is_known_down and trio.current_time() >= self._expected_until_s)
        return trio.current_time() >= self._unserved.get(handler, _NEVER)

    def _note_unserved(self, received: int, now: float) -> None:
        """Handle an idle ACK: the unsettled messages up to ``received`` are waiting for a program."""
        names = Counter(each.name for each in self.core.unsettled.values() if each.number <= received)
        until_s = now + RESTART_S if self._has_results else now
        self._unserved = {name: self._unserved.get(name, until_s) for name in names}
        self.idle_at_s = now
        self.waiting_for_programs = min(_WAITING_ITEMS_MAX, names.total())
        self._context.admission.admit()  # senders also check whether `RESTART_S` is over

    def _set_answered(self, *, has_answered: bool) -> None:
        self._has_answered, self._unserved, self.waiting_for_programs = has_answered, {}, 0
        self._context.admission.admit()

    # The epoch

    def leave_old_epoch(self) -> None:
        """End the link when its epoch has done its work: the next link carries the held messages under a new one."""
        if self.link is not None and self.core.is_epoch_over:
            self._link_needed.set()
            self.link.end(StreamClosedError("the sender begins a new epoch"))

    def renew(self) -> None:
        """Count from 1 again, under a new epoch, after the last number is settled."""
        self.core.renew(self._context.new_epoch())
        self._context.end_run()
        self.numbering += 1
        self._reach = self.last_topic_number = 0
        if self.link is not None:
            self.link.end(StreamClosedError("the sender begins a new epoch"))

    async def _begin_epoch(self) -> None:
        """Begin a new epoch. It is on disk before its first use, so that a crash sends no message under two epochs."""
        context, core = self._context, self.core
        core.begin_epoch(context.new_epoch())
        failures = 0
        while not await context.journal.note_epoch(
            context.realm_id, self.key, SendWindowRow(core.epoch, core.epoch_end)
        ):
            self.last_error = "the outbox cannot be written: see the log"
            failures += 1
            await trio.sleep(_BACKOFF.jittered(failures, context.rng))

    # The link

    async def _keep_linked(self) -> None:
        failures = 0
        try:
            while self.core.unsettled and not self._is_orphaned:
                if self.fail_if_removed():
                    await trio.lowlevel.checkpoint()
                    continue  # senders that waited for room have added more
                if self._uploads is not None:
                    await self._uploads.until_direct(self)
                    self.resume_expiry()
                    if not self.core.unsettled:
                        return
                if self.core.is_epoch_over:
                    await self._begin_epoch()
                self._link_needed = trio.Event()
                try:
                    await self._one_link()
                    failures = 0
                except Dep2pError as error:
                    self.last_error = str(error)
                    self._counters["links_open_failed"] += 1
                    logger.debug("no delivery link to %s: %s", self.peer, error)
                self._is_unreachable = trio.current_time() >= self._expected_until_s
                self._context.admission.admit()
                if not self.core.unsettled:
                    return
                failures += 1
                next_s = trio.current_time() + _BACKOFF.jittered(failures, self._context.rng)
                if trio.current_time() < self._expected_until_s:
                    next_s = min(next_s, self._expected_until_s)
                with trio.move_on_at(next_s):
                    await self._link_needed.wait()
        finally:
            self._is_kept = self._is_unreachable = False

    async def _connect(self) -> Connection:
        """Leave a dial that hangs once the peer has connected, so that all its lanes resume together."""
        gate = self._context.gate
        try:
            while True:
                with trio.CancelScope() as self._dialing:
                    return await gate.connect(self.peer, timeout_s=gate.dial_timeout_s)
        finally:
            self._dialing = None

    async def _one_link(self) -> None:
        """Open a link and stay until it is over."""
        context = self._context
        limits = context.limits
        connection = await self._connect()
        await self._owner.before_link(connection)
        await self._owner.until_turn(self)
        stream = await connection.open_stream(context.protocol, timeout_s=limits.stream_open_timeout_s)
        self._frames = FrameWriter(context, connection)
        link = context.make_link(stream, LinkCalls(self._collect, self._on_frames, self._on_end))
        self.core.link_up(trio.current_time())
        self.link, self._is_unreachable = link, False
        self._counters["links_opened"] += 1
        link.start()
        link.pulled.wake()
        context.due.schedule(self)
        self.go_on()
        await link.run()
        if link.error is not None:
            self.last_error = str(link.error)

    def close_if_idle(self) -> None:
        """End the link if it has had no message since the last call: the next message opens another."""
        used_until, self._used_until = self._used_until, self.core.next_number
        if self.link is not None and not self.backlog and used_until == self._used_until:
            self.link.end(StreamClosedError("the link was idle"))

    def _collect(self, bytes_max: int) -> list[bytes]:
        core = self.core
        if not core.has_unsent:
            return []
        now = trio.current_time()
        hello, messages = core.take(now, bytes_max)
        pieces = [] if hello is None else [encode_hello(Hello(hello.epoch, hello.settled, self.lane))]
        if messages and messages[0].number <= self.last_topic_number:
            pieces += self._frames.encode_mixed(self._readable(messages), now)
        else:
            pieces += self._frames.encode_direct(messages)
        self._counters["messages_sent"] += len(messages)
        self._note_flow(now)
        if self.lane == CLIENT_LANE:  # nobody waits for these receipts
            is_small = not core.unsent and sum(map(len, pieces)) < BATCH_BYTES
            if is_small and (pause_s := linger_s(len(messages))):
                self._hold(now + pause_s)
            self._context.due.schedule(self)
        elif messages and self.armed_at > now + self._context.limits.delivery_ack_timeout_s:
            self._context.due.schedule(self)
        return pieces

    def _readable(self, messages: list[Receipt]) -> list[Receipt]:
        """Fail the messages to whose topics the receiver has lost its right while they waited; return the others."""
        lacks, topics = self._context.gate.rights.lacks, {each.topic for each in messages} - {""}
        if is_held := self.lane in PARCEL_LANES:
            topics = {topic for each in messages for topic in self._owner.parcels().topics_of(each.body)}
        if not (denied := {topic for topic in topics if lacks(self.peer, RightKind.SUBSCRIBE, topic)}):
            return messages
        if is_held:
            self.core.unsent.clear()
            self._owner.parcels().on_failure(self.peer)
            return []
        for each in messages:
            if each.topic in denied:
                self.core.drop(each.number, denial_text(self.peer, RightKind.SUBSCRIBE, each.topic), is_refused=True)
        self._hold(trio.current_time() + _MOMENT_S)  # its deadline goes on, even if nothing is left to write
        self._context.due.schedule(self)
        return [each for each in messages if each.topic not in denied]

    def _on_frames(self, link: SessionLink, frames: list[Frame]) -> None:
        now = trio.current_time()
        core = self.core
        before = len(core.unsettled)
        if not self._has_answered:
            self._set_answered(has_answered=True)
        for frame in frames:
            if self.lane in PARCEL_LANES and frame[0] == FrameType.NOTIFY:
                self._owner.parcels().on_cursor(self.peer, frame)
                continue
            if frame[0] != _ACK:
                raise ProtocolError(f"unexpected frame type 0x{frame[0]:02x} from a receiver")
            core.on_ack(ack := decode_ack(frame), now)
            if ack.is_idle:
                self._note_unserved(ack.received, now)
            elif ack.handled:
                self._has_results = True
        if core.has_unsent and not (self._held_until and self.lane == CLIENT_LANE):
            link.pulled.wake()
        self._admit(before - len(core.unsettled), now)
        self.leave_old_epoch()
        self._page_if_needed()

    def _admit(self, freed: int, now: float) -> None:
        """Record freed slots. Wake waiting tasks now if they can fill a write, otherwise after a short delay.

        Otherwise an outbox that is full all the time would send in ever smaller batches: each ACK frees as much as the
        batch it answers, and a batch that was split stays split.
        """
        context = self._context
        admission = context.admission
        if not admission.lines or self._is_durable:
            admission.admit()
            return
        self._freed += freed
        if self._freed < _BATCH_ITEMS and self._freed * 2 < len(self.core.unsettled):
            admission.admit_soon(now + _MOMENT_S)
            context.due.schedule(admission)
            return
        self._freed = 0
        if not self._held_until:
            self._hold(now + _MOMENT_S)
            if self._held_until < self.armed_at:
                context.due.schedule(self)
        admission.admit()

    def _on_end(self, link: SessionLink, error: Dep2pError) -> None:
        if self.link is link:
            self.link = None
            if self._has_answered:
                self._expected_until_s = trio.current_time() + RESTART_S
                self._set_answered(has_answered=False)
            self._hold(0.0)
            self.core.link_down()
            # If resent, the message would break the next link too, and block later messages until it expires.
            if link.refused_id and self.core.drop(link.refused_id, f"rejected: {error}", is_refused=True):
                self.go_on()

    # Time

    def _note_flow(self, now: float) -> None:
        if self.link is not None and self.link.flows():
            self.core.note_flow(now)

    def pause_expiry(self, pause_s: float) -> None:
        """Let nothing expire for now: the hub may know that it has arrived. The lane must have no link."""
        self._unexpired_until_s = trio.current_time() + pause_s

    def resume_expiry(self) -> None:
        """End `pause_expiry`."""
        if (now := trio.current_time()) < self._unexpired_until_s:
            self._unexpired_until_s = -_NEVER
            self.on_deadline(now)
            self._context.due.schedule(self)

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of the messages, and of messages that are held back."""
        at = self.core.next_deadline()
        first = min(_NEVER if at is None else at, self._held_until or _NEVER, self.tail.expiry_s)
        return None if first == _NEVER else max(first, self._unexpired_until_s)

    def on_deadline(self, now: float) -> None:
        """Expire old messages, and resend those without an acknowledgement."""
        before = self._counters["messages_retried"]
        if self._held_until <= now:
            self._hold(0.0)
        self._note_flow(now)
        self.core.on_deadline(now)
        if now >= self.tail.expiry_s:
            self.tail.expire(now)
        self.go_on()
        if self.core.has_unsent and self.link is not None:
            self.link.pulled.wake()
        if self._counters["messages_retried"] != before:
            logger.info("%s has not acknowledged in time: resending", self.peer)
