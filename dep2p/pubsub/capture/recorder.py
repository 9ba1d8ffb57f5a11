"""Writes the messages of a topic or pattern into a queue."""

import logging
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final

import trio

from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import Dep2pError, MessageTooLargeError, QueueFullError, RateLimitedError
from dep2p.gossipsub.headers import OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.queue import Queue
from dep2p.pubsub.capture.chain import is_brought_to
from dep2p.pubsub.capture.envelope import attributes_of, sender_of
from dep2p.pubsub.capture.history import History
from dep2p.pubsub.logged import mark_of
from dep2p.pubsub.service import PubSub
from dep2p.queues.broker.engine import QueueEngine
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.queues")

_BATCH_BYTES: Final = 1 << 20
_MESSAGE_BYTES: Final = 1_024
"""The overhead that is counted for each waiting message."""
_HOLD_BYTES: Final = 8 << 20
"""With this many bytes waiting, pub/sub pauses neighbours and local publishers."""
_WAITING_BYTES_MAX: Final = 64 << 20
_ROOM_WAIT_S: Final = 5.0
_STALLED_S: Final = 20.0
"""Once a write takes this long, the queue stops pausing pub/sub until a write succeeds."""
_LINES_PER_S: Final = 1 / 60


class Recorder:
    """The writer of one capturing queue. It is a tap of pub/sub."""

    def __init__(
        self,
        engine: QueueEngine,
        queue: Queue,
        pubsub: PubSub,
        own: PeerId,
        counts: Counter[str],
        history: History,
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._pubsub = pubsub
        self._mark = mark_of(own)
        self._counts = counts
        self._history = history
        self._copy = history.copy
        self._waiting: deque[RpcMessage] = deque()
        self._bytes = 0
        """The size of the messages that are waiting or being written."""
        self._came = trio.Event()
        self._is_stalled = False
        self._lines = TokenBucket(_LINES_PER_S, burst=4)

    @property
    def is_idle(self) -> bool:
        """Whether all that pub/sub has brought is written."""
        return not self._bytes

    def append(self, entry: tuple[RpcMessage, PeerId | None], /) -> None:
        """Take a message from pub/sub. A question is left out: no one can answer it later."""
        message = entry[0]
        headers = message.headers
        if headers.own and (OwnHeader.REPLY_TOKEN in headers.own or is_brought_to(headers, self._mark)):
            return
        if self._bytes >= _WAITING_BYTES_MAX:
            self._dropped([message], "the store is too slow")
            return
        self._waiting.append(message)
        self._bytes += len(message.data) + _MESSAGE_BYTES
        if self._bytes >= _HOLD_BYTES and not self._is_stalled:
            self._pubsub.hold(self)
        self._came.set()

    async def run(self) -> None:
        """Write what pub/sub brings, until cancelled."""
        try:
            while True:
                if not self._waiting:
                    self._came = trio.Event()
                    await self._came.wait()
                await self._write_batch()
                if self._is_stalled or self._bytes * 2 <= _HOLD_BYTES:
                    self._pubsub.release(self)
        finally:
            self._pubsub.release(self)

    async def _write_batch(self) -> None:
        batch: list[NewMessage] = []
        messages: list[RpcMessage] = []
        size = 0
        while self._waiting and size < _BATCH_BYTES and len(batch) < self._queue.options.items_max:
            message = self._waiting.popleft()
            size += len(message.data) + _MESSAGE_BYTES
            try:
                if not self._copy.has(message):
                    batch.append(self._for_queue(message))
                    messages.append(message)
            except MessageTooLargeError as error:
                self._dropped([message], str(error))
        with trio.move_on_after(_STALLED_S) as writing:
            try:
                await self._write(batch, messages)
            except Dep2pError as error:
                self._dropped(messages, str(error))
        self._is_stalled = writing.cancelled_caught
        if self._is_stalled:
            self._dropped(messages, f"the store has not answered for {_STALLED_S:g} s")
        self._bytes -= size

    async def store(self, messages: Sequence[RpcMessage]) -> dict[bytes, Dep2pError]:
        """Commit messages that their author has brought, in order; return the errors by id. Raises StoreError."""
        await self._copy.update()  # after a crash, the author repeats what was not confirmed
        errors: dict[bytes, Dep2pError] = {}
        batch, new = list[NewMessage](), list[RpcMessage]()
        for message in messages:
            try:
                if not self._copy.has(message):
                    batch.append(self._for_queue(message))
                    new.append(message)
            except MessageTooLargeError as error:
                errors[message.id] = error
        start, step = 0, self._queue.options.items_max
        while part := batch[start : start + step]:
            try:
                await self._write(part, new[start : start + step])
                start += len(part)
            except (QueueFullError, RateLimitedError, MessageTooLargeError) as error:
                if len(part) == 1:
                    return errors | {message.id: error for message in new[start:]}
                step = len(part) // 2
        return errors

    async def store_repaired(self, messages: Sequence[tuple[RpcMessage, int]]) -> None:
        """Commit messages from another copy, each with the time when it was first stored. Raises as `store`."""
        batch: list[NewMessage] = []
        for message, stored_us in messages:
            try:
                if not self._copy.has(message):
                    batch.append(self._for_queue(message, stored_us))
                    self._trace_repair(message, stored_us)
            except MessageTooLargeError as error:
                self._dropped([message], str(error))
        for at in range(0, len(batch), most := self._queue.options.items_max):
            await self._copy.note_repair()
            await self._write(batch[at : at + most], ())
        self._counts["messages_repaired"] += len(batch)
        await self._copy.update()

    def _trace_repair(self, message: RpcMessage, stored_us: int) -> None:
        """Record a late delivery. What is older than the queue is only history being copied."""
        trace = self._pubsub.router_trace
        if trace.log is not None and stored_us >= self._queue.begin_us(None):
            author, now = sender_of(message.author), trio.current_time()
            trace.delivered_directly(message.id, message.topic, message.data, author, now)

    def has(self, message_id: bytes) -> bool:
        """Return whether a recent message is committed."""
        probe = [NewMessage(b"", dedup_id=message_id.hex())]
        try:
            return not self._queue.dedup_window.new_of(probe, self._engine.wall_us())
        except QueueFullError:  # it is being written
            return False

    def _for_queue(self, message: RpcMessage, stored_us: int = 0) -> NewMessage:
        most = self._queue.options.message_bytes_max
        if len(message.data) > most:
            raise MessageTooLargeError(f"a message has {len(message.data)} bytes: the queue accepts at most {most}")
        self._pubsub.complete(message)
        return NewMessage(message.data, attributes_of(message, stored_us), message.topic, dedup_id=message.id.hex())

    async def _write(self, batch: Sequence[NewMessage], direct: Sequence[RpcMessage]) -> None:
        """``direct``: the batch's messages if they came from their authors."""
        if not batch:
            await trio.lowlevel.checkpoint()
            return
        engine, queue, size = self._engine, self._queue, sum([len(each.body) for each in batch])
        if (realm := engine.realms.get(queue.namespace)) is not None:
            realm.admit_bytes(queue.name, size)
        # A queue may stay full for days, and must not block the realm's topics.
        is_limited = queue.is_full(len(batch), size) or queue.pace.limits.publish_per_s
        points = await engine.publish(queue.namespace, queue.name, batch, timeout_s=0.0 if is_limited else _ROOM_WAIT_S)
        self._counts["messages_stored"] += len(batch)
        seqs = [seq for _, seq in points]
        if seqs == list(range(seqs[0], seqs[0] + len(direct))):
            self._copy.stored(seqs[0], direct)
        self._history.stored()

    def _dropped(self, messages: Sequence[RpcMessage], why: str) -> None:
        count = len(messages)
        self._pubsub.router_trace.not_captured(f"the queue {self._queue.name}", messages)
        self._counts["messages_dropped"] += count
        if not self._lines.take(trio.current_time()):
            _logger.warning("the queue %r did not capture %d messages: %s", self._queue.name, count, why)
