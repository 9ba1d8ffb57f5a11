"""Finds positions and messages in the logs of a queue, without taking any."""

from typing import Final

from dep2p.errors import QueueMessageNotFoundError
from dep2p.node.queues.broker.inspector import QueueInspector, StoredMessage, shown_messages
from dep2p.node.queues.broker.time_search import TimeSearch
from dep2p.protocols.queues.admin import ANSWER_BYTES, BrowseMessages, LogPosition
from dep2p.protocols.queues.attributes import readable_attributes
from dep2p.protocols.queues.message import QueuedMessage, is_damaged
from dep2p.protocols.queues.names import message_id, parse_message_id
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue

_PAGE_ITEMS: Final = 1_024
_PAGE_BYTES: Final = 1_048_576
_PAGES_MAX: Final = 16
"""Pages that one request reads: a search of a long log is many short requests."""


class LogReader:
    """Reads one loaded queue. Raises StoreError, and QueueMessageNotFoundError for an id that is not stored."""

    def __init__(self, inspector: QueueInspector, queue: Queue) -> None:
        self._page = inspector.page
        self._inspector = inspector
        self._queue = queue

    async def ack_floors(self, position: LogPosition) -> dict[int, int]:
        """Return the last number before a position, by partition."""
        return {log.id: await self.before(log, position) for log in list(self._queue.logs.values())}

    async def before(self, log: PartitionLog, position: LogPosition) -> int:
        """Return the last number before a position in one partition."""
        if position in ("start", "end"):
            return log.trimmed if position == "start" else log.visible
        if not isinstance(position, str):
            return await self._before_time(log, round(position * 1e6))
        own, message = await self._message(position)
        return message.seq - 1 if log is own else await self._before_time(log, message.published_us)

    async def _before_time(self, log: PartitionLog, time_us: int) -> int:
        """Outside a capture, times rise with numbers. A damaged message counts as late, so that none is skipped."""
        if log.is_capture:
            return await TimeSearch(self._inspector, self._queue).before(time_us)
        low, high = log.trimmed, log.visible
        while low < high:
            middle = (low + high) // 2
            found = await self._page(log, middle + 1, 1, 1)
            if found and found[0].published_us < time_us and not is_damaged(found[0]):
                low = found[0].seq
            else:
                high = middle
        return low

    def _point(self, text: str) -> tuple[int, int]:
        """Partition 0 is the first one: a controller does not know the number that a shard has for its partition."""
        partition, seq = parse_message_id(text)
        return partition or self._queue.partition_ids[0], seq

    async def _message(self, text: str) -> tuple[PartitionLog, QueuedMessage]:
        partition, seq = self._point(text)
        log = self._queue.logs.get(partition)
        found = [] if log is None else await self._page(log, seq, 1, 1)
        if log is None or not found or found[0].seq != seq:
            raise not_stored(self._queue.name, text)
        return log, found[0]

    async def browse(self, request: BrowseMessages) -> tuple[list[StoredMessage], str]:
        """Return matching messages, partition by partition, and the position to go on from; empty at the end."""
        if request.id:
            log, message = await self._message(request.id)
            is_wanted = _matches(message, request) and message.seq > await self.before(log, request.start)
            return shown_messages(self._queue, log, [message] if is_wanted else []), ""
        partition, after = self._point(request.after) if request.after else (0, 0)
        found: list[StoredMessage] = []
        size = pages = 0
        for log in [each for each in self._queue.logs.values() if each.id >= partition]:
            seq = after if log.id == partition else await self.before(log, request.start)
            while seq < log.visible and (page := await self._page(log, seq + 1, _PAGE_ITEMS, _PAGE_BYTES)):
                for each in shown_messages(self._queue, log, [each for each in page if _matches(each, request)]):
                    size += len(each.body) + len(each.attributes)
                    if len(found) >= request.count or (found and size > ANSWER_BYTES):
                        return found, message_id(log.id, each.seq - 1)
                    found.append(each)
                seq, pages = page[-1].seq, pages + 1
                if pages >= _PAGES_MAX:
                    return found, message_id(log.id, seq)
        return found, ""


def not_stored(queue: str, text: str) -> QueueMessageNotFoundError:
    """Return the error for an id that a queue does not have."""
    return QueueMessageNotFoundError(
        f"the queue {queue!r} stores no message {text}: finished messages are kept only if retention is set "
        "(`dep2p queue retain`)"
    )


def _matches(message: QueuedMessage, request: BrowseMessages) -> bool:
    if not isinstance(request.start, str) and 0 < message.published_us < round(request.start * 1e6):
        return False
    key, tag = request.key, request.tag
    if not key and not tag:
        return True
    if (key or tag).encode() not in message.attributes:  # most need no decoding
        return False
    attributes = readable_attributes(message.attributes)
    return (not key or key == attributes.key) and (not tag or tag in attributes.tags)
