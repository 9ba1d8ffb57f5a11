"""An exclusive channel of a capture. It delivers each author's reliable messages in that author's order. Pure."""

from collections.abc import Callable, Mapping
from typing import Protocol

from dep2p.protocols.queues.channel_notes import (
    NotedQueue,
    OrderRecord,
    compared_with,
    order_record_of,
    store_order_record,
)
from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel, ExclusiveQueue
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.ordering.author_order import AuthorOrder, CapturedLog, OrderUnknownError
from dep2p.protocols.queues.partition_log import Read

CapturedLogs = Callable[["CaptureChannel"], CapturedLog | None]
"""Gives a channel its view of the capture; None if the capture cannot run, so that only the log's order is known."""


class CapturingQueue(ExclusiveQueue, NotedQueue, Protocol):
    """The queue, as a channel of a capture uses it."""

    captured_logs: CapturedLogs | None


class CaptureChannel(ExclusiveChannel):
    """Made by `Queue.channel_class`. A capture has one partition."""

    has_author_order = True
    queue: CapturingQueue  # pyright: ignore[reportIncompatibleVariableOverride]  # it is never reassigned
    order: AuthorOrder | None = None
    """Set when the channel first reads from a running capture."""
    _source: CapturedLogs | None = None

    @property
    def held_back(self) -> tuple[int, int]:
        return (0, 0) if self.order is None else (self.order.held_items, self.order.held_bytes)

    def count_late(self) -> None:
        """Count a message that comes after a later one of its sender."""
        self.counts["out_of_order"] += 1

    def _look_in(
        self, position: PartitionCursor, most: int, now: float, wall_us: int, wants: dict[int, Read] | None
    ) -> tuple[bool, bool]:
        if (self._source is None or self._source is not self.queue.captured_logs) and not self._may_read(position):
            return False, False
        try:
            if self.order is not None and position.is_holding and not self._has_review(position):
                if seq := self.order.next_due():
                    return self._release_held(self.order, position, seq, now, wall_us, wants)
            return super()._look_in(position, most, now, wall_us, wants)
        except OrderUnknownError:
            return False, False

    def _has_review(self, position: PartitionCursor) -> bool:
        return bool(position.withheld.seqs.items) and position.withheld.next_to_review() is not None

    def _may_read(self, position: PartitionCursor) -> bool:
        """Attach the order to the capture, which starts after its queue is loaded and may start again.

        Until then, only a copy that has never met another can trust its log.
        """
        source = self.queue.captured_logs
        if source is None:
            return self.order is None and not compared_with(self.queue)
        if (log := source(self)) is None:
            return self.order is None
        if self.order is None:
            self.order = AuthorOrder(log, position, order_record_of(self.queue, self.id))
        self._source, self.order.log, self.order.is_review_due = source, log, True
        return True

    def _passes_over(self, message: QueuedMessage) -> bool:
        return self.order is not None and not self._is_for_others(message) and self.order.holds(message)

    def _release_held(
        self,
        order: AuthorOrder,
        position: PartitionCursor,
        seq: int,
        now: float,
        wall_us: int,
        wants: dict[int, Read] | None,
    ) -> tuple[bool, bool]:
        """Do `_look_in` for a held message whose turn may have come."""
        if not self._is_open(position.log.id, seq):
            return False, order.release(None)
        message = position.log.rows.get(seq)
        if message is None and wants is not None:
            self._want(position, seq, wants)
        if message is None or self._is_blocked(position, message):
            return False, False
        if not order.release(message):
            return False, True
        expired = self.counts["expired"]
        is_ready = self._look_at(position, message, now, wall_us)
        if self.counts["expired"] > expired:
            order.log.note_vanished(1)
        return is_ready, True

    def seek(self, ack_floors: Mapping[int, int]) -> None:
        self.order = self._source = None
        store_order_record(self.queue, self.id, OrderRecord())
        super().seek(ack_floors)
