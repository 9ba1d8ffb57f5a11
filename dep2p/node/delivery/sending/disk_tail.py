"""Bounds the memory of a long backlog: a lane's newest messages stay only on disk, and are read back in pages.

Invariant: every message in memory has a lower number than every message here. While the tail has any, new messages join
it, so the lane keeps its order with a bounded window.
"""

import math
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

from dep2p.base.limits import delivery_age_s
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.rows import stored_receipts
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.sender import NONE_PAGED, SETTLED_STEP, TOO_OLD, SendWindow
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import WINDOW_MAX
from dep2p.storage.delivery_store import SPARSE_NOTE

PAGE_ITEMS: Final = 512
REACH: Final = WINDOW_MAX - 2 * SETTLED_STEP
"""How far the numbers of sent messages may run ahead of the lane's ack floor.

It is less than the receive window's size, because the receiver learns of a new ack floor with a delay.
"""
_REVIEW_S: Final = 1.0


class DiskTail:
    """Tracks a lane's messages that are only on disk, from `SendWindow.paged_from` on.

    Their receipts stay in memory, in ``held``, only while a program refers to them.
    """

    def __init__(
        self, context: DeliveryContext, key: str, core: SendWindow[Receipt], on_ended: Callable[[Receipt], None]
    ) -> None:
        self._context = context
        self._key = key
        self._core = core
        self._on_ended = on_ended
        self.items: int = 0
        self.size_bytes: int = 0
        """The total size of the messages. It is estimated for those that were stored before this start."""
        self.held: WeakValueDictionary[int, Receipt] = WeakValueDictionary()
        self.expiry_s: float = math.inf
        """When to check ``held`` for expired receipts. Other messages expire when they are read from disk."""
        self.unfilled: dict[int, int] = {}
        """The number ranges reserved for running backfills: maps each range's end to its next unwritten number.

        The lane reads nothing from disk beyond the lowest unwritten number.
        """
        self._last = 0
        self._gone: set[int] = set()
        """The numbers of removed messages. Reads skip them, because their deletion may not be committed yet."""

    def restore(self, first: int, last: int, items: int, size_bytes: int) -> None:
        """After a restart, record that ``items`` messages with numbers from ``first`` to ``last`` are only on disk."""
        self._core.paged_from, self._last, self.items, self.size_bytes = first, last, items, size_bytes

    def add(self, receipt: Receipt) -> None:
        """Append a committed message to the part of the lane that is kept only on disk."""
        core, number = self._core, receipt.number
        assert number > next(reversed(core.unsettled), 0)
        core.release(number)
        if number != self._last + 1 and (self.items or number > core.settled + REACH):
            self._context.note(SPARSE_NOTE + self._key, b"")
        core.paged_from, self._last = min(core.paged_from, number), max(self._last, number) if self.items else number
        self._hold(receipt)

    def _hold(self, receipt: Receipt) -> None:
        self.items += 1
        self.size_bytes += receipt.size_bytes
        self.held[receipt.number] = receipt
        self.expiry_s = min(self.expiry_s, self._expiry_of(receipt))

    def set_aside(self, count: int) -> range:
        """Reserve the lane's next ``count`` numbers for a backfill, so that new messages come after it."""
        numbers = range(self._core.next_number, self._core.next_number + count)
        self.await_filling(numbers)
        return numbers

    def await_filling(self, numbers: range) -> None:
        """Reserve ``numbers`` for a backfill, and stop reads there until it has written its messages.

        Until `end_filling`, the range counts as one extra message, so that the lane does not seem empty.
        """
        core = self._core
        self._last = max(self._last if self.items else 0, numbers.stop - 1)
        core.next_number, core.paged_from = max(core.next_number, numbers.stop), min(core.paged_from, numbers.start)
        self.unfilled[numbers.stop] = numbers.start
        self.items += 1
        self._context.note(SPARSE_NOTE + self._key, b"")

    def fill(self, end: int, receipts: list[Receipt]) -> None:
        """Make a backfill's newly committed messages readable. ``end`` is the end of its reserved range of numbers."""
        assert self.unfilled[end] == receipts[0].number
        self.unfilled[end] = receipts[-1].number + 1
        for each in receipts:
            self._hold(each)

    def end_filling(self, end: int) -> None:
        """Finish the backfill whose reserved range ends at ``end``, so that reads skip the numbers it has not used."""
        if self.unfilled.pop(end, None) is not None:
            self._took(1, 0)

    @property
    def is_readable(self) -> bool:
        """Whether messages wait on disk, and the next of them is not held up by an unfinished backfill."""
        return bool(self.items) and (not self.unfilled or self._core.paged_from < self._end)

    @property
    def _end(self) -> int:
        return min(self.unfilled.values(), default=self._last + 1)

    def _expiry_of(self, receipt: Receipt) -> float:
        return receipt.created_s + (receipt.ttl_s or delivery_age_s(self._context.limits))

    async def read(self, bytes_max: int) -> list[Receipt]:
        """Load the next page of messages from disk, and stop counting them as only on disk. Raises StoreError.

        The caller must add them to the send window before it awaits anything.
        """
        context, core = self._context, self._core
        numbers = range(core.paged_from, self._end)
        rows = await context.journal.read(context.realm_id, self._key, numbers, PAGE_ITEMS, bytes_max)
        if core.paged_from != numbers.start:  # it was cleared meanwhile
            return []
        core.paged_from = rows[0].number if rows else numbers.stop
        reach, page = core.settled + REACH, list[Receipt]()
        for each in stored_receipts(context, self._key, rows):
            core.paged_from = each.number + (each.number <= reach)
            if each.number > reach:
                break
            if each.number not in self._gone:
                page.append(self.held.pop(each.number, each))
            self._gone.discard(each.number)
        self._took(len(page), sum(each.size_bytes for each in page))
        if core.paged_from > self._last and not self.unfilled:
            self._end_all(MessageOutcome(OutcomeCode.DAMAGED, "the outbox was damaged: see `dep2p losses`"))
        return page

    async def peek(self, first: int, items_max: int, bytes_max: int) -> list[Receipt]:
        """Return a page of messages from number ``first`` on, without taking them out. Raises StoreError."""
        context, page = self._context, list[Receipt]()
        numbers = range(max(first, self._core.paged_from), self._end)
        while numbers and not page:
            rows = await context.journal.read(context.realm_id, self._key, numbers, items_max, bytes_max)
            found = stored_receipts(context, self._key, (each for each in rows if each.number not in self._gone))
            page = [self.held.get(each.number) or self._core.unsettled.get(each.number) or each for each in found]
            numbers = range(rows[-1].number + 1 if rows else numbers.stop, numbers.stop)
        return page

    def _took(self, items: int, size_bytes: int) -> None:
        """Subtract messages that were loaded or removed from the totals of those on disk.

        The count stays at least 1 until `read` reaches the end, because a damaged store can make the totals wrong.
        """
        self.items, self.size_bytes = max(1, self.items - items), max(0, self.size_bytes - size_bytes)

    def take_out(self, receipt: Receipt) -> bool:
        """Exclude a message that is only on disk from later reads. The caller deletes it from the store.

        Returns False if the message was already loaded into the send window or removed.
        """
        if not self._core.paged_from <= receipt.number <= self._last or receipt.number in self._gone:
            return False
        self.held.pop(receipt.number, None)
        self._gone.add(receipt.number)
        self._context.note(SPARSE_NOTE + self._key, b"")
        self._took(1, receipt.size_bytes)
        return True

    def end(self, receipt: Receipt, state: DeliveryState, reason: MessageOutcome) -> None:
        """Give a message that is only on disk the final ``state``, exclude it from reads, and call ``on_ended``."""
        if self.take_out(receipt) or self.held.pop(receipt.number, None) is not None:
            receipt.state, receipt.outcome = state, reason
            self._on_ended(receipt)

    def expire(self, now: float) -> None:
        """Expire the overdue messages on disk whose receipts a program still holds. Others expire when loaded."""
        for receipt in [each for each in self.held.values() if now >= self._expiry_of(each)]:
            self.end(receipt, DeliveryState.EXPIRED, TOO_OLD)
        self.expiry_s = max(now + _REVIEW_S, min(map(self._expiry_of, self.held.values()), default=math.inf))

    def clear(self, reason: MessageOutcome) -> int:
        """Remove all messages without reading them, and return how many they were."""
        context, core, first, items = self._context, self._core, self._core.paged_from, self.items - len(self.unfilled)
        if self.items:
            core.leave(first)
            context.journal.clear(context.realm_id, self._key, first, self._last, lambda: core.left(first))
            context.counts["messages_failed"] += max(0, items - len(self.held))
            self.unfilled.clear()
            self._end_all(reason)
        return items

    def _end_all(self, reason: MessageOutcome) -> None:
        for receipt in list(self.held.values()):
            self.end(receipt, DeliveryState.FAILED, reason)
        self._core.paged_from, self.items, self.size_bytes, self.expiry_s = NONE_PAGED, 0, 0, math.inf
        self._gone.clear()
        self._context.note(SPARSE_NOTE + self._key, None)
