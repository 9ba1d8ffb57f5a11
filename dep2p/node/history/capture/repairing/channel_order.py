"""Gives the exclusive channels of a capture the index and the state of repair, and reports what disturbs their order.

This is the shell of `dep2p.protocols.queues.ordering.author_order`.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import trio

from dep2p.base.seams import threads
from dep2p.control.losses import ACCEPTED_MESSAGES, DataLoss
from dep2p.errors import StoreError
from dep2p.gossipsub.chained_headers import previous_in_pattern
from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.history.capture.envelope import captured_envelope, reliable_origin
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.repairing.repair import Repair
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.condition import ChannelTrouble
from dep2p.protocols.capture.key_set import PageNeededError
from dep2p.protocols.capture.log_index import LogIndex, key_of
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.capture_channel import CaptureChannel
from dep2p.protocols.queues.channel_notes import order_record_of, store_order_record
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.ordering.author_order import GapState, OrderUnknownError, StreamLink
from dep2p.protocols.queues.queue import Queue
from dep2p.storage.losses import OnLoss
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.queues")


_REVIEW_S: Final = 0.2
"""How often a channel that waits for a missing message looks whether it still has to."""
_ASK_S: Final = 1.0
"""Most gaps close within this time. The other copies are then asked how old the missing messages are."""
_AGES_MAX: Final = 4_096
_SHOWN_US: Final = 3_600_000_000
"""For how long `dep2p check` shows that a message has come late."""
_MQTT_QOS: Final = int(OwnHeader.MQTT_QOS)


class ChannelOrders:
    """Serves the exclusive channels of one loaded capturing queue."""

    def __init__(self, engine: QueueEngine, queue: Queue, copy: LogCopy, repair: Repair, on_loss: OnLoss) -> None:
        self._engine = engine
        self._queue = queue
        self._copy = copy
        self._repair = repair
        self._on_loss = on_loss
        self._end_at_start = copy.end
        self._lookups: dict[CaptureChannel, Callable[[LogIndex], object]] = {}
        """The uses of the index that have to wait until it is up to date, or until a page of it is loaded."""
        self._reviews: dict[CaptureChannel, None] = {}
        self._vanished: Counter[str] = Counter()
        self._stored_us: dict[bytes, int] = {}
        """When another copy first stored each awaited message, by its key; 0 if that copy lacks it too."""
        self._undated: dict[bytes, None] = {}
        self._has_lookups, self._has_reviews, self._has_undated = trio.Event(), trio.Event(), trio.Event()

    async def run(self) -> None:
        """Serve the channels until cancelled."""
        queue = self._queue
        queue.captured_logs = lambda channel: _ChannelLog(self, self._engine, queue, channel)
        try:
            queue.wake()
            self._engine.changed()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._prepare_lookups)
                nursery.start_soon(self._ask_for_ages)
                await self._start_reviews()
        finally:
            queue.captured_logs = None

    def _wake(self, channel: CaptureChannel) -> None:
        if self._queue.has_channel(channel):
            channel.wake()
            self._engine.changed()

    # The index

    def look_up[T](self, channel: CaptureChannel, use: Callable[[LogIndex], T]) -> T:
        """Use the index, which must include all that the channel has read. Raises OrderUnknownError."""
        read_until = min(channel.position(self._queue.partition_ids[0]).read - 1, self._copy.end)
        if self._copy.indexed >= max(read_until, self._end_at_start):
            with suppress(PageNeededError):
                return use(self._copy.index)
        self._lookups[channel] = use
        self._has_lookups.set()
        raise OrderUnknownError

    @property
    def needs_no_index(self) -> bool:
        """Whether the index is being built, and the log is in order anyway because this has been its only copy."""
        return self._copy.is_building and not (self._copy.was_repaired or self._repair.unfetched(self._copy.end))

    async def _prepare_lookups(self) -> None:
        while True:
            await self._has_lookups.wait()
            lookups, self._lookups, self._has_lookups = self._lookups, {}, trio.Event()
            for channel, use in lookups.items():
                try:
                    await self._copy.update()
                    await self._copy.paged(use, self._copy.index)
                except StoreError:  # the engine reports a store that fails
                    await trio.sleep(_REVIEW_S)
                self._wake(channel)

    # Gaps

    def gap_before(self, channel: CaptureChannel, link: StreamLink) -> GapState:
        """Look for the predecessor of a message, and hurry repair if it is missing. Raises OrderUnknownError."""
        key, begin_us = key_of(link.stream, link.previous), self._queue.begin_us(channel)
        if not self.look_up(channel, lambda index: index.has_never_had(key)):
            return GapState.CLOSED
        if 0 < self._stored_us.get(key, 0) < begin_us:
            return GapState.CLOSED
        if not self._repair.may_bring_before(link.seq):
            return GapState.UNCHECKED if self._repair.unfetched(link.seq) else GapState.MISSING
        self._repair.hurry(link.seq)
        if begin_us and key not in self._stored_us and len(self._undated) < _AGES_MAX:
            self._undated[key] = None
            self._has_undated.set()
        return GapState.AWAITED

    async def _ask_for_ages(self) -> None:
        """Spare a channel that started from now the wait for a long history which it does not want."""
        while True:
            await self._has_undated.wait()
            await trio.sleep(_ASK_S)
            self._undated.clear()  # those that are still awaited return with the next review
            await trio.sleep(2 * _REVIEW_S)
            keys, self._has_undated = list(self._undated), trio.Event()
            if len(self._stored_us) >= _AGES_MAX:
                self._stored_us.clear()
            self._stored_us |= await self._repair.first_stored_us(keys)

    def review_soon(self, channel: CaptureChannel) -> None:
        """Have a channel look at its gaps again."""
        self._reviews[channel] = None
        self._has_reviews.set()

    def note_vanished(self, channel: CaptureChannel, count: int) -> None:
        """Record the loss of held messages."""
        self._vanished[channel.name] += count
        self._has_reviews.set()

    async def _start_reviews(self) -> None:
        while True:
            await self._has_reviews.wait()
            await trio.sleep(_REVIEW_S)
            channels, self._reviews, self._has_reviews = self._reviews, {}, trio.Event()
            for channel in channels:
                if channel.order is not None:
                    channel.order.is_review_due = True
                    self._wake(channel)
            while self._vanished:
                name, count = self._vanished.popitem()
                place = f"the channel {name} of {self._queue.name}"
                cause = "they expired or were removed while they waited for an earlier message of their publisher"
                loss = DataLoss(place=place, what=ACCEPTED_MESSAGES, cause=cause, count=count)
                await threads.run_sync(self._on_loss, loss)

    # For the operator

    def troubles(self, own: PeerId) -> Iterator[ChannelTrouble]:
        """Yield what `dep2p check` should say about the order of channels."""
        for channel in self._queue.channels.values():
            record = order_record_of(self._queue, channel.id)
            if record.late_items and abs(self._engine.wall_us() - record.late_us) < _SHOWN_US:
                yield ChannelTrouble("disordered", channel.name, own, items=record.late_items)
            for peer in self._repair.unfetched(record.unchecked_until) if record.unchecked_until else ():
                yield ChannelTrouble("unchecked", channel.name, peer)


class _ChannelLog:
    """The `CapturedLog` of one channel."""

    def __init__(self, orders: ChannelOrders, engine: QueueEngine, queue: Queue, channel: CaptureChannel) -> None:
        self._orders = orders
        self._engine = engine
        self._queue = queue
        self._channel = channel
        self._pattern = queue.options.capture
        self._has_warned = False

    def link_of(self, message: QueuedMessage) -> StreamLink | None:
        if message.only_channel or not (envelope := captured_envelope(message)):
            return None
        if (origin := reliable_origin(envelope)) is None:
            return None
        stream, seqno, headers = origin
        previous = previous_in_pattern(headers, self._pattern)
        starts_anew = not (previous or repaired_us(message.attributes))
        return StreamLink(message.seq, stream, seqno, previous, _MQTT_QOS in headers.own_keys, starts_anew)

    def gap_before(self, link: StreamLink) -> GapState:
        return GapState.CLOSED if self._orders.needs_no_index else self._orders.gap_before(self._channel, link)

    def has_unread_before(self, link: StreamLink, start: int) -> bool:
        if self._orders.needs_no_index:
            return False
        return self._orders.look_up(self._channel, lambda index: index.has_earlier_from(link.stream, link.seqno, start))

    def next_in_stream(
        self, stream: bytes, seqno: int, seqs: range, is_wanted: Callable[[int], bool]
    ) -> tuple[int, int] | None:
        def find(index: LogIndex) -> tuple[int, int] | None:
            return next((each for each in index.places_in(stream, seqno + 1, seqs) if is_wanted(each[0])), None)

        return self._orders.look_up(self._channel, find)

    def review_soon(self) -> None:
        self._orders.review_soon(self._channel)

    def note_gap(self, gap: GapState) -> None:
        if gap is GapState.UNCHECKED and not self._has_warned:
            _logger.warning(
                "the FIFO channel %r of %r goes on without earlier messages that an unreachable copy may have",
                *(self._channel.name, self._queue.name),
            )
        self._has_warned = gap is GapState.UNCHECKED
        self._store_record()

    def note_late(self) -> None:
        assert self._channel.order is not None
        record, wall_us = self._channel.order.record, self._engine.wall_us()
        if abs(wall_us - record.late_us) >= _SHOWN_US:
            record.late_items = 0
            _logger.warning(
                "the FIFO channel %r of %r gets messages after later ones of their publisher",
                *(self._channel.name, self._queue.name),
            )
        record.late_items, record.late_us = record.late_items + 1, wall_us
        self._channel.count_late()
        self._store_record()

    def note_vanished(self, count: int) -> None:
        self._orders.note_vanished(self._channel, count)

    def _store_record(self) -> None:
        """The record goes into the commit that stores the delivery."""
        assert self._channel.order is not None
        store_order_record(self._queue, self._channel.id, self._channel.order.record)
