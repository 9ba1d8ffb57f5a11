"""Log entries for messages that were published earlier, and are now copied or moved to other lanes."""

from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from dep2p.node.delivery.log.entry import LogEntry
from dep2p.node.delivery.receipts import Receipt, copy_of_receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.records import TopicRecord, encode_topic_record
from dep2p.storage.delivery_store import OVERHEAD_BYTES

_SENT_TO_MAX: Final = 64
"""The most receivers that a message lists in `TopicRecord.sent_to`. Each gets the list, so the cost is quadratic."""


def sent_to_marks(members: Collection[str]) -> bytes | None:
    """Encode a message's receivers as concatenated short ids, for `TopicRecord.sent_to`.

    Returns empty bytes for fewer than two members, and None if there are too many to list.
    """
    if len(members) > _SENT_TO_MAX:
        return None
    return b"".join(sorted(map(mark_of, members))) if len(members) > 1 else b""


def record_receipts(record: TopicRecord, ttl_s: float, lanes: Sequence[PeerSender]) -> list[Receipt]:
    """Return one receipt for each lane. They share the encoded record as their body."""
    body, now, topic = encode_topic_record(record), trio.current_time(), record.topic
    return [Receipt(b"", 0, body, now, False, ttl_s, peer=each.peer, name=topic, topic=topic) for each in lanes]


class RecordEntry(LogEntry):
    """An outbox entry for a received publish or parcel, which this node keeps for its programs or as a holder.

    If a lane has no room, the message waits if the reader is present, and skips the reader if it is absent.
    """

    def __init__(
        self,
        record: TopicRecord,
        ttl_s: float,
        lanes_of: Callable[[str], list[PeerSender]],
        since_s: float | None = None,
    ) -> None:
        """``ttl_s`` counts from ``since_s`` on trio's clock, or else from when there is room."""
        self._since_s = since_s
        self.name: str = record.topic
        self.ttl_s = ttl_s
        self.size_bytes: int = len(record.data) + len(record.headers) + OVERHEAD_BYTES
        self._record = record
        self.is_long_lived = True
        self._lanes_of = lanes_of

    def lanes(self) -> list[PeerSender]:
        return self._lanes_of(self.name)

    def may_skip(self, lane: PeerSender) -> bool:
        return bool(lane.backlog) and lane.receiver.is_gone(self.name, trio.current_time(), is_known_down=False)

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        self._record.run = b""
        receipts = record_receipts(self._record, self.ttl_s, lanes)
        if self._since_s is not None:
            for each in receipts:
                each.created_s = self._since_s
        return receipts


class MovedEntry(LogEntry):
    """An outbox entry that moves a message to another lane. It needs no extra room, so the limits are not checked."""

    def __init__(self, original: Receipt, record: TopicRecord, target: PeerSender) -> None:
        self.original = original
        self._record = record
        self._target = target

    def lanes(self) -> list[PeerSender]:
        return [self._target]

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        return [copy_of_receipt(self.original, self._target.peer, self._target.lane, encode_topic_record(self._record))]
