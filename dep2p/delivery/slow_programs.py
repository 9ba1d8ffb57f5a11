"""Gives a subscription whose buffer is full a lane of its own, so that the link goes on for the node's other readers.

A message that a faster subscription confirms is forgotten by its sender, so it waits on disk. One that only slow
subscriptions want waits in memory: its sender still has it, and sends it again if they or this node end.

Invariant: the subscription gets both kinds in the order of their arrival. While it has a lane, nothing else fills its
buffer with reliable messages, and each one in memory names the stored ones before it.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from msgspec import Struct, field

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.delivery.arrival import message_of_record
from dep2p.delivery.log import MessageLog
from dep2p.delivery.overtaken_programs import OvertakenPrograms
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.record_entry import RecordEntry
from dep2p.delivery.sender import PeerSender
from dep2p.delivery.service import TTL_MAX_S
from dep2p.errors import SealedContentError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.delivery.lanes import SLOW_LANES
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.pubsub.subscription import Subscription
from dep2p.types import PeerId, peer_id_bytes

_POLL_S: Final = 0.02, 1.0
_HELD_OVERHEAD_BYTES: Final = 1_024
"""About the memory of the objects around a message that awaits its verdict."""

PutMessage = Callable[[list[Subscription], RpcMessage, PeerId, bytes], None]


class _HeldMessage(Struct, frozen=True):
    message: RpcMessage
    author: PeerId
    payload: bytes
    after: int
    """The number of the last stored message before it."""

    @property
    def size_bytes(self) -> int:
        return len(self.payload) + self.message.headers.size_bytes


class SubscriptionLane(Struct, frozen=True):
    """What waits for room in one subscription's buffer."""

    stored: PeerSender
    held: deque[_HeldMessage] = field(default_factory=deque[_HeldMessage])


class SlowPrograms:
    """Each such subscription has a lane until it has caught up or ended.

    ``put`` gives it a message. ``on_held`` is told of each that waits in memory, and ``release`` of each that it will
    not get. ``room`` is woken as programs read.
    """

    def __init__(
        self,
        log: MessageLog,
        lanes: dict[Subscription, SubscriptionLane],
        overtaken: OvertakenPrograms,
        put: PutMessage,
        on_held: Callable[[Subscription, bytes], None],
        release: Callable[[bytes], None],
        room: WaitQueue,
    ) -> None:
        self._log = log
        self._context = log.context
        self._lanes = lanes
        self._overtaken = overtaken
        self._put = put
        self._on_held = on_held
        self._release = release
        self._room = room
        self._held_bytes = 0

    def _lane_of(self, subscription: Subscription) -> SubscriptionLane:
        if subscription not in self._lanes:
            used = {each.stored.lane for each in self._lanes.values()}
            free = next(each for each in SLOW_LANES if each not in used)
            self._lanes[subscription] = SubscriptionLane(self._log.lane(self._context.gate.rights.own, free))
            self._context.start(partial(self._feed, subscription))
        return self._lanes[subscription]

    def _can_have_lanes(self, subscriptions: list[Subscription]) -> bool:
        return len(self._lanes) + sum(each not in self._lanes for each in subscriptions) <= len(SLOW_LANES)

    # In memory

    def can_hold(self, subscriptions: list[Subscription]) -> bool:
        """Whether `hold` may be called for each."""
        return self._held_bytes < self._context.limits.delivery_queue_bytes_max and self._can_have_lanes(subscriptions)

    def hold(self, subscription: Subscription, message: RpcMessage, author: PeerId, payload: bytes) -> None:
        """Take a message for later that no other subscription gets now."""
        lane = self._lane_of(subscription)
        lane.held.append(held := _HeldMessage(message, author, payload, lane.stored.core.next_number - 1))
        self._held_bytes += held.size_bytes + _HELD_OVERHEAD_BYTES
        self._on_held(subscription, message.id)

    def _pop_held(self, lane: SubscriptionLane) -> _HeldMessage:
        held = lane.held.popleft()
        self._held_bytes -= held.size_bytes + _HELD_OVERHEAD_BYTES
        return held

    def release_ended(self) -> None:
        """Give back what waits for ended subscriptions, in one step, so that a successor gets it in order."""
        for subscription, lane in self._lanes.items():
            while subscription.is_over and lane.held:
                self._release(self._pop_held(lane).message.id)

    # On disk

    def keep(self, subscription: Subscription, message: RpcMessage, author: PeerId, payload: bytes) -> bool:
        """Take a message for later that others get now. Returns False if the subscription's own buffer must take it."""
        log = self._log
        may_store = subscription.wants_all and self._context.journal.is_durable and log.bounds.has_spare_room
        if may_store and self._can_have_lanes([subscription]):
            self._store(subscription, message, author)
        elif subscription not in self._lanes:
            return False
        elif self._lanes[subscription].held and self.can_hold([subscription]):
            self.hold(subscription, message, author, payload)
        else:
            self._miss(subscription, message.id)
        return True

    def _store(self, subscription: Subscription, message: RpcMessage, author: PeerId) -> None:
        lane = self._lane_of(subscription).stored
        record = TopicRecord(message.topic, message.seqno, message.headers.encoded, message.data, author=author)
        entry = _SlowEntry(record, TTL_MAX_S, lambda _topic: [lane])
        entry.on_refused = partial(self._refused, subscription, message.id)
        self._overtaken.add_on_disk(subscription, 1)
        if not (self._log.try_append(entry) and entry.kept):
            entry.on_refused()

    def _refused(self, subscription: Subscription, message_id: bytes) -> None:
        self._overtaken.add_on_disk(subscription, -1)
        self._miss(subscription, message_id)

    def _miss(self, subscription: Subscription, message_id: bytes) -> None:
        self._context.drops.lose("messages_dropped_slow_program")
        self._overtaken.put_missed(subscription, 1)
        self._release(message_id)

    # Into the buffer

    async def _feed(self, subscription: Subscription) -> None:
        lane, pause_s = self._lanes[subscription], _POLL_S[0]
        try:
            while lane.held or lane.stored.backlog:
                if await self._give_next(subscription, lane):
                    pause_s = _POLL_S[0]
                else:
                    with trio.move_on_after(pause_s):
                        await self._room.wait()
                    pause_s = min(2 * pause_s, _POLL_S[1])
        finally:
            del self._lanes[subscription]
            self._room.wake_all()

    async def _give_next(self, subscription: Subscription, lane: SubscriptionLane) -> bool:
        """Return False if the buffer has no room, or the next message has yet to come from the disk."""
        if lane.held and lane.held[0].after <= lane.stored.core.settled:
            if has_room := subscription.has_room(lane.held[0].size_bytes):
                held = self._pop_held(lane)
                self._put([subscription], held.message, held.author, held.payload)
            return has_room
        first = next(iter(lane.stored.core.unsettled.values()), None)
        if first is None or (lane.held and first.number > lane.held[0].after):
            return False
        if has_room := subscription.is_over or subscription.has_room(len(first.body)):
            await self._give(subscription, first)
            lane.stored.finish([first])
            self._overtaken.add_on_disk(subscription, -1)
        return has_room

    async def _give(self, subscription: Subscription, kept: Receipt) -> None:
        record = decode_topic_record(kept.body)
        message, payload = message_of_record(peer_id_bytes(author := PeerId(record.author)), record), record.data
        try:
            if is_sealed(payload) and not subscription.is_over:
                payload = await self._context.open_sealed("topic", record.topic, payload)
        except SealedContentError:
            self._miss(subscription, message.id)
            return
        if subscription.is_over:
            self._context.drops.lose("messages_dropped_slow_program")
            self._release(message.id)
        else:
            self._put([subscription], message, author, payload)


class _SlowEntry(RecordEntry):
    on_refused: Callable[[], None]

    def refuse(self, error: Exception) -> None:
        super().refuse(error)
        self.on_refused()
