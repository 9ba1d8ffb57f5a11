"""Keeps reliable messages on disk for a subscription that is slower than another one of the same node.

The faster one confirms them, so their senders forget them. Waiting for the slower one would delay the faster.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from dep2p.delivery.arrival import message_of_record
from dep2p.delivery.log import MessageLog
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

PutMessage = Callable[[list[Subscription], RpcMessage, PeerId, bytes], None]


class SlowPrograms:
    """Each such subscription has a lane until it has caught up or ended.

    ``put`` gives it a message. ``release`` is told of each message that it will not get.
    """

    def __init__(
        self, log: MessageLog, lanes: dict[Subscription, PeerSender], put: PutMessage, release: Callable[[bytes], None]
    ) -> None:
        self._log = log
        self._context = log.context
        self._lanes = lanes
        self._put = put
        self._release = release

    def keep(self, subscription: Subscription, message: RpcMessage, author: PeerId) -> bool:
        """Take a message for later. Returns False if the subscription's own buffer must take it."""
        log, lane = self._log, self._lanes.get(subscription)
        if lane is None:
            used = {each.lane for each in self._lanes.values()}
            if (
                free := next((each for each in SLOW_LANES if each not in used), None)
            ) is None or not log.bounds.has_spare_room:
                return False
            lane = self._lanes[subscription] = log.lane(self._context.gate.rights.own, free)
            self._context.start(partial(self._feed, subscription, lane))
        record = TopicRecord(message.topic, message.seqno, message.headers.encoded, message.data, author=author)
        entry = _SlowEntry(record, TTL_MAX_S, lambda _topic: [lane])
        entry.on_refused = partial(self._miss, subscription, message.id)
        if not (log.bounds.has_spare_room and log.try_append(entry) and entry.kept):
            entry.on_refused()
        return True

    def _miss(self, subscription: Subscription, message_id: bytes) -> None:
        self._context.drops.lose("messages_dropped_slow_program")
        subscription.put_missed(1)
        self._release(message_id)

    async def _feed(self, subscription: Subscription, lane: PeerSender) -> None:
        pause_s = _POLL_S[0]
        try:
            while lane.backlog:
                first = next(iter(lane.core.unsettled.values()), None)
                if first is not None and (subscription.is_over or subscription.has_room(len(first.body))):
                    await self._give(subscription, first)
                    lane.finish([first])
                    pause_s = _POLL_S[0]
                else:
                    await trio.sleep(pause_s)
                    pause_s = min(2 * pause_s, _POLL_S[1])
        finally:
            del self._lanes[subscription]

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
