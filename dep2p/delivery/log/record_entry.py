"""Log entries for messages that were published earlier, and are now copied or moved to other lanes."""

from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from dep2p.delivery.log.entry import LogEntry
from dep2p.delivery.receipts import Receipt, copy_of_receipt
from dep2p.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.records import TopicRecord, encode_topic_record
from dep2p.pubsub.logged import mark_of
from dep2p.storage.delivery_store import OVERHEAD_BYTES

_SENT_TO_MAX: Final = 64
"""The most members in `TopicRecord.sent_to`. Each reader gets the whole list, so its cost is quadratic."""


def sent_to_marks(members: Collection[str]) -> bytes | None:
    """Return the `TopicRecord.sent_to` of a message that these members get."""
    if len(members) > _SENT_TO_MAX:
        return None
    return b"".join(sorted(map(mark_of, members))) if len(members) > 1 else b""


def record_receipts(record: TopicRecord, ttl_s: float, lanes: Sequence[PeerSender]) -> list[Receipt]:
    """Return one receipt for each lane. They share the encoded record as their body."""
    body, now, topic = encode_topic_record(record), trio.current_time(), record.topic
    return [Receipt(b"", 0, body, now, False, ttl_s, peer=each.peer, name=topic, topic=topic) for each in lanes]


class RecordEntry(LogEntry):
    """Appends an already published message. It waits for room at present readers, and skips full absent ones."""

    def __init__(
        self,
        record: TopicRecord,
        ttl_s: float,
        lanes_of: Callable[[str], list[PeerSender]],
    ) -> None:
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
        return record_receipts(self._record, self.ttl_s, lanes)


class MovedEntry(LogEntry):
    """A message that leaves its lane for another. It takes no new room, so it needs no admission."""

    def __init__(self, original: Receipt, record: TopicRecord, target: PeerSender) -> None:
        self.original = original
        self._record = record
        self._target = target

    def lanes(self) -> list[PeerSender]:
        return [self._target]

    def may_skip(self, lane: PeerSender) -> bool:
        return False

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        return [copy_of_receipt(self.original, self._target.peer, self._target.lane, encode_topic_record(self._record))]
