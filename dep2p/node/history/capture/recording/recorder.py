"""Writes the messages of a captured topic or pattern into its queue, whether they come by gossip, from their authors or
by repair.

Invariant: the log gets each message once. That holds because writes are serialised, and each begins by looking its
messages up in an index of all earlier ones. While the outcome of a write is unknown, no other begins.
"""

import logging
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.flag import Flag
from dep2p.base.system.clocks import boot_s
from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    QueueFullError,
    RateLimitedError,
    StoreError,
    StoreFullError,
    StreamClosedError,
)
from dep2p.gossipsub.headers import OwnHeader, valid_for_s
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import is_brought_to
from dep2p.node.history.capture.envelope import attributes_of, sender_of
from dep2p.node.history.capture.recording.history import History
from dep2p.node.pubsub.logged import mark_of
from dep2p.node.pubsub.service import PubSub
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.commit_pace import PROMPT_S, CommitPace
from dep2p.protocols.queues.capturing import NODE_BOUNDS_NOTE, bounds_from_node, may_remove_soon
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.queue import Queue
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
_RECENT_IDS: Final = 8_192
_LONGEST_MS: Final = 2**41


class _Entry(Struct, gc=False):
    """A message that is ready to be written."""

    message: RpcMessage
    attributes: bytes
    stored_us: int
    """For a message fetched by repair: when a copy first stored it, in Unix microseconds. Otherwise 0."""
    late_at_s: float | None


@dataclass(slots=True, eq=False)
class _Brought:
    """The messages of one call of `Recorder.store` while they wait for their commit, and the errors to return."""

    entries: list[_Entry] = field(default_factory=list[_Entry])
    errors: dict[bytes, Dep2pError] = field(default_factory=dict[bytes, Dep2pError])
    done: trio.Event = field(default_factory=trio.Event)

    def fail(self, error: Dep2pError, start: int = 0) -> None:
        self.errors.update({each.message.id: error for each in self.entries[start:]})


class Recorder:
    """The writer of one capturing queue. Pub/sub passes it each matching message through `append`."""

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
        self._copy = history.copy
        self._waiting: deque[tuple[RpcMessage, float | None]] = deque()
        """The messages from pub/sub, each with its deadline."""
        self._bytes = 0
        """The size of the messages that are waiting or being written."""
        self._came = Flag(trio.Event)
        self._is_stalled = False
        self._lines = TokenBucket(_LINES_PER_S, burst=4)
        self._log = queue.logs[queue.partition_ids[0]]
        self._turn = trio.StrictFIFOLock()
        self._doubtful_until = self._log.last_seq
        """The highest offset that a failed or cancelled write may have used, and whose commit may still succeed."""
        self._recent_ids: deque[bytes] = deque(maxlen=_RECENT_IDS)
        self._brought: list[_Brought] = []
        self._brought_items = 0
        self._was_brought = trio.Event()
        self._is_urgent = trio.Event()
        self._pace = CommitPace()
        self._is_closed = False
        self._upkeep = history.upkeep
        self.repaired_items: int = 0
        """How many messages of other copies it has stored."""
        if NODE_BOUNDS_NOTE not in queue.notes and (from_node := bounds_from_node(queue.options, engine.defaults)):
            queue.set_note(NODE_BOUNDS_NOTE, from_node)

    @property
    def is_idle(self) -> bool:
        """Whether no message from pub/sub is waiting or being written."""
        return not self._bytes

    @property
    def message_bytes_max(self) -> int:
        """The size of the largest body that it stores. An operator can change it."""
        return self._queue.options.message_bytes_max

    def append(self, entry: tuple[RpcMessage, PeerId | None], /) -> None:
        """Queue a message from pub/sub for writing. Skip a gather's request, which no one can answer later, and a
        message that its author also sends directly."""
        message = entry[0]
        headers = message.headers
        if headers.own and (OwnHeader.REPLY_TOKEN in headers.own or is_brought_to(headers, self._mark)):
            return
        if self._bytes >= _WAITING_BYTES_MAX:
            self._dropped([message], "the store is too slow")
            return
        valid_s = valid_for_s(headers) if headers.own else None
        self._waiting.append((message, None if valid_s is None else boot_s() + valid_s))
        self._bytes += len(message.data) + _MESSAGE_BYTES
        if self._bytes >= _HOLD_BYTES and not self._is_stalled:
            self._pubsub.hold(self)
        self._came.set()

    async def run(self) -> None:
        """Write the messages from `append` and `store` to the queue. When cancelled, fail the pending `store` calls."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write_brought)
                await self._write_published()
        finally:
            self._pubsub.release(self)
            self._is_closed = True
            for each in self._brought:
                each.fail(self._closed())
                each.done.set()

    def _closed(self) -> StreamClosedError:
        return StreamClosedError(f"the queue {self._queue.name!r} has stopped capturing")

    # From pub/sub

    async def _write_published(self) -> None:
        while True:
            if not self._waiting:
                self._came.clear()
                await self._came.wait()
            await self._write_batch()
            if self._is_stalled or self._bytes * 2 <= _HOLD_BYTES:
                self._pubsub.release(self)
            if not self._pace.is_urgent(b"", len(self._waiting), trio.current_time()):  # no author waits for these
                await trio.sleep(PROMPT_S if self._queue.has_blocks else 0)

    async def _write_batch(self) -> None:
        entries: list[_Entry] = []
        size = 0
        while self._waiting and size < _BATCH_BYTES and len(entries) < self._queue.options.items_max:
            message, late_at_s = self._waiting.popleft()
            size += len(message.data) + _MESSAGE_BYTES
            try:
                entries.append(self._entry(message, late_at_s))
            except MessageTooLargeError as error:
                self._dropped([message], str(error))
        messages = [each.message for each in entries]
        with trio.move_on_after(_STALLED_S) as writing:
            try:
                await self._write(entries, is_live=True)
                self._recent_ids += [each.id for each in messages]
            except Dep2pError as error:
                self._dropped(messages, str(error))
        self._is_stalled = writing.cancelled_caught
        if self._is_stalled:
            self._dropped(messages, f"the store has not answered for {_STALLED_S:g} s")
        self._bytes -= size

    # From their authors

    async def store(self, messages: Sequence[RpcMessage], deadlines: Mapping[bytes, float]) -> dict[bytes, Dep2pError]:
        """Commit messages from their author's outbox, in order. ``deadlines`` and the returned errors are by id."""
        if self._copy.is_building:  # a very old message waits for the index, and must not hold up other authors
            await self._copy.repeats(messages)
        if self._is_closed:
            return {each.id: self._closed() for each in messages}
        brought = _Brought()
        for message in messages:
            try:
                brought.entries.append(self._entry(message, deadlines.get(message.id)))
            except MessageTooLargeError as error:
                brought.errors[message.id] = error
        self._brought.append(brought)
        self._brought_items += len(messages)
        self._was_brought.set()
        if self._pace.is_urgent(messages[0].author, self._brought_items, trio.current_time()):
            self._is_urgent.set()
        await brought.done.wait()
        return brought.errors

    async def _write_brought(self) -> None:
        while True:
            await self._was_brought.wait()
            if self._queue.has_blocks and not self._is_urgent.is_set():
                with trio.move_on_at(self._pace.next_s):
                    await self._is_urgent.wait()
            calls = self._next_calls()
            entries = [entry for each in calls for entry in each.entries]
            await self._write_calls(calls, entries)
            self._pace.committed([each.message.author for each in entries], trio.current_time())
            del self._brought[: len(calls)]
            for each in calls:
                each.done.set()

    def _next_calls(self) -> list[_Brought]:
        size = 0
        for count, each in enumerate(self._brought):
            if size >= _BATCH_BYTES:
                self._is_urgent.set()
                return self._brought[:count]
            size += sum([len(entry.message.data) + _MESSAGE_BYTES for entry in each.entries])
        self._was_brought, self._is_urgent, self._brought_items = trio.Event(), trio.Event(), 0
        return list(self._brought)

    async def _write_calls(self, calls: list[_Brought], entries: list[_Entry]) -> None:
        """Write the messages of several `store` calls as one batch. If the batch is refused, retry each call alone, so
        that only the one at fault fails."""
        try:
            await self._write(entries)
        except Dep2pError as error:
            for each in calls:
                if isinstance(error, StoreError) and not error.is_about_batch:
                    each.fail(error)
                else:
                    await self._write_what_fits(each)

    async def _write_what_fits(self, call: _Brought) -> None:
        start, step = 0, self._queue.options.items_max
        while part := call.entries[start : start + step]:
            try:
                await self._write(part)
                start += len(part)
            except Dep2pError as error:
                if len(part) == 1 or not isinstance(error, QueueFullError | RateLimitedError | MessageTooLargeError):
                    call.fail(error, start)
                    return
                step = len(part) // 2

    # From other copies

    async def store_repaired(self, messages: Sequence[tuple[RpcMessage, int, float | None]]) -> int:
        """Commit messages from another copy, each with the time when it was first stored, and its deadline.

        Returns how many of them were not too large. Raises Dep2pError.
        """
        entries: list[_Entry] = []
        for message, stored_us, late_at_s in messages:
            try:
                entries.append(self._entry(message, late_at_s, stored_us))
            except MessageTooLargeError as error:
                self._dropped([message], str(error))
        for at in range(0, len(entries), most := self._queue.options.items_max):
            await self._copy.note_repair()
            await self._copy.update()
            written = await self._write(entries[at : at + most])
            self._counts["messages_repaired"] += len(written)
            self.repaired_items += len(written)
            for each in written if self._pubsub.router_trace.log is not None else ():
                self._trace_repair(each.message, each.stored_us)
        await self._copy.update()
        return len(entries)

    def _trace_repair(self, message: RpcMessage, stored_us: int) -> None:
        """Trace a repaired message as a late delivery, unless it predates this queue and so is only copied history."""
        if stored_us >= self._queue.begin_us(None):
            self._pubsub.router_trace.delivered_directly(message, sender_of(message.author), way="repair")

    # Writing

    def _entry(self, message: RpcMessage, late_at_s: float | None, stored_us: int = 0) -> _Entry:
        if len(message.data) > self.message_bytes_max:
            raise self._queue.too_large(len(message.data))
        self._pubsub.complete(message)
        left_ms = None if late_at_s is None else _LONGEST_MS  # to check the size: the true time depends on the write
        return _Entry(message, attributes_of(message, stored_us, left_ms), stored_us, late_at_s)

    def _attributes_now(self, entry: _Entry, late_at_s: float) -> bytes:
        age_us = self._engine.wall_us() - entry.stored_us if entry.stored_us else 0
        left_ms = max(-_LONGEST_MS, min((late_at_s - boot_s()) * 1_000 + age_us / 1_000, _LONGEST_MS))
        return attributes_of(entry.message, entry.stored_us, int(left_ms))

    async def _write(self, entries: Sequence[_Entry], *, is_live: bool = False) -> list[_Entry]:
        """Commit the ``entries`` that are not duplicates, and return the committed entries.

        ``is_live``: the messages came by gossip and nobody would resend them, so they do not wait while a long log is
        being indexed.
        """
        copy, log = self._copy, self._log
        if not (is_live or copy.is_building):
            await copy.update()
        async with self._turn:
            if self._doubtful_until > log.visible and log.stored(log.visible + 1, self._doubtful_until):
                raise StoreError(f"the store has not yet answered an earlier write of the queue {self._queue.name!r}")
            repeats = await copy.repeats([each.message for each in entries], may_wait=not is_live)
            new: dict[bytes, _Entry] = {}
            for each in entries:
                if each.message.id not in repeats:
                    new.setdefault(each.message.id, each)
            if new:
                await self._publish(list(new.values()))
            return list(new.values())

    async def _publish(self, entries: list[_Entry]) -> None:
        engine, queue = self._engine, self._queue
        # A message that leaves the log just before a crash is in no index, so such a queue also stores ids.
        has_ids = not queue.has_blocks or may_remove_soon(queue.options)
        batch = [
            NewMessage(
                each.message.data,
                each.attributes if each.late_at_s is None else self._attributes_now(each, each.late_at_s),
                each.message.topic,
                dedup_id=each.message.id.hex() if has_ids else "",
                published_us=each.stored_us,
            )
            for each in entries
        ]
        size = sum([len(each.body) for each in batch])
        if (realm := engine.realms.get(queue.namespace)) is not None:
            realm.admit_bytes(queue.name, size)
        # A queue may stay full for days, and must not block the realm's topics.
        is_limited = queue.is_full(len(batch), size) or queue.pace.limits.publish_per_s
        try:
            points = await engine.publish(
                queue.namespace, queue.name, batch, timeout_s=0.0 if is_limited else _ROOM_WAIT_S
            )
        except (StoreError, trio.Cancelled) as error:
            self._doubtful_until = self._log.last_seq
            if isinstance(error, StoreFullError) and self._upkeep is not None:
                self._upkeep.refused()
            raise
        self._counts["messages_stored"] += len(batch)
        self._pubsub.router_trace.captured(queue.name, (each.message for each in entries), points)
        seqs = [seq for _, seq in points]
        if seqs == list(range(seqs[0], seqs[0] + len(seqs))):
            self._copy.stored(seqs[0], [(each.message, each.stored_us) for each in entries])

    def _dropped(self, messages: Sequence[RpcMessage], why: str) -> None:
        count = len(messages)
        self._pubsub.router_trace.not_captured(f"the queue {self._queue.name}", messages)
        self._counts["messages_dropped"] += count
        if not self._lines.take(trio.current_time()):
            _logger.warning("the queue %r did not capture %d messages: %s", self._queue.name, count, why)
