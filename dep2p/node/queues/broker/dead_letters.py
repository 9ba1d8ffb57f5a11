"""Dead letters of the queues of this node: listed, given to their channel again, deleted, or trimmed to their limit."""

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary

import trio
from msgspec import Struct

from dep2p.errors import Dep2pError, MessageTooLargeError, QueueMessageNotFoundError, StoreError
from dep2p.node.queues.broker.inspector import StoredMessage, readable, stored_message
from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.node.queues.broker.pending_publish import Pending, WaitedPublish
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.channel_notes import with_open_replays
from dep2p.protocols.queues.dead_reserve import surplus_dead
from dep2p.protocols.queues.failure_history import failures_of
from dep2p.protocols.queues.message import QueuedMessage, decode_row
from dep2p.protocols.queues.names import is_ephemeral
from dep2p.protocols.queues.operations.replays import AdoptDeadLetter
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import DeadLetterRow, MessageRow
from dep2p.protocols.queues.registry.changes import QueueChanges

_logger = logging.getLogger("dep2p.queues")

_REPLAY_ITEMS: Final = 256
_REPLAY_BYTES: Final = 4_194_304
"""Bytes of one step of a replay."""
PAGE_ITEMS: Final = 256


class DeadLetter(Struct, frozen=True):
    """A message that a channel has given up."""

    id: int
    died_us: int
    attempts: int
    reasons: tuple[str, ...]
    message: StoredMessage


class DeadLetters:
    """The dead letters of one engine."""

    def __init__(self, engine: EngineCore, pending: Pending) -> None:
        """``pending``: messages that are not durable yet, of all queues; a replay adds to them."""
        self._engine = engine
        self._pending = pending
        self._locks: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()
        self._trimming: set[Channel] = set()
        self._seqs: WeakKeyDictionary[Channel, dict[int, int]] = WeakKeyDictionary()
        """For `unfinished`: the message number of each dead letter that it has read, by rising id."""
        self._arriving: WeakKeyDictionary[Channel, bytearray] = WeakKeyDictionary()
        """For `adopt`: the pieces so far. A controller carries one dead letter at a time."""

    def _lock(self, channel: Channel) -> trio.Lock:
        """Return the lock for removing a channel's dead letters, so that none is counted as removed twice."""
        return self._locks.setdefault(channel.id, trio.Lock())

    def trim_soon(self, queue: Queue, channel: Channel) -> None:
        """Delete the oldest dead letters of a stored channel, in a task, until it is within its limit."""

        async def run() -> None:
            try:
                await self._trim(queue, channel)
            except Dep2pError as error:  # the channel's next dead letter tries again
                _logger.debug("the oldest dead letters of %r were not deleted: %s", queue.name, error)
            finally:
                self._trimming.discard(channel)

        if channel not in self._trimming and self._engine.start_soon(run, "deleting the oldest dead letters"):
            self._trimming.add(channel)

    async def _trim(self, queue: Queue, channel: Channel) -> None:
        async with self._lock(channel):
            while over := surplus_dead(queue, channel.name, channel.dead_items):
                ids = [row.id for row in await self._dead_page(queue, channel, 0, min(over, PAGE_ITEMS))]
                if not ids:
                    return
                await self._engine.change(queue.namespace, queue.name, partial(_overflow, channel, ids))
                for each in ids:
                    self._seqs.get(channel, {}).pop(each, None)

    async def unfinished(self, queue: Queue, channel: Channel, done: Ranges) -> set[int]:
        """Return the numbers that a capture's channel has ``done`` only in that they died, and were not yet replayed
        with success. Raises StoreError."""
        async with self._lock(channel):
            seqs = self._seqs.setdefault(channel, {})
            last_id = channel.last_dead_id if channel.dead_items else 0
            while (after := next(reversed(seqs), 0)) < last_id:
                if not (rows := await self._dead_page(queue, channel, after, PAGE_ITEMS)):
                    break
                seqs.update({row.id: row.seq for row in rows})
            return with_open_replays(queue, channel.id, set(seqs.values()), done.__contains__)

    async def among_oldest(self, queue: Queue, channel: Channel, seq: int) -> QueuedMessage | None:
        """Return the message with this number, if it is in the first page of dead letters. Raises StoreError."""
        row = next((each for each in await self._dead_page(queue, channel, 0, PAGE_ITEMS) if each.seq == seq), None)
        return None if row is None else readable(MessageRow(row.partition, row.seq, row.meta, row.body))

    async def page(
        self, namespace: str, name: str, channel: str, *, after_id: int = 0, items_max: int = 100
    ) -> list[DeadLetter]:
        """List dead letters, oldest first."""
        queue = await self._engine.loaded(namespace, name)
        found = queue.channel(channel)
        if found in self._trimming:
            async with self._lock(found):
                pass  # the oldest are about to go
        rows = await self._dead_page(queue, found, after_id, items_max)
        return [_dead_letter(row) for row in rows]

    async def _rows(self, queue: Queue, channel: Channel, ids: Sequence[int] | None) -> AsyncIterator[DeadLetterRow]:
        """Yield all dead letters that are there now, or those with these ids. Later ones do not come."""
        wanted = None if ids is None else dict.fromkeys(sorted(ids))
        last = channel.last_dead_id
        after = 0
        while True:
            if wanted is not None:
                left = [each for each in wanted if each > after]
                if not left:
                    return
                after = left[0] - 1
            rows = await self._dead_page(queue, channel, after, PAGE_ITEMS)
            if not rows:
                return
            for row in rows:
                after = row.id
                if after > last:
                    return
                if wanted is None or row.id in wanted:
                    yield row

    async def _dead_page(self, queue: Queue, channel: Channel, after: int, items_max: int) -> list[DeadLetterRow]:
        if queue.is_ephemeral or is_ephemeral(channel.name):
            rows = [row for row in self._engine.registry.ephemeral_dead_letters(channel.id) if row.id > after]
            return rows[:items_max]
        await self._engine.flush()
        return await self._engine.call(self._scan_dead_letters, channel.id, after, items_max)

    def _scan_dead_letters(self, channel_id: int, after: int, items_max: int) -> list[DeadLetterRow]:
        return self._engine.store.scan_dead_letters(channel_id, after, items_max=items_max)

    async def replay(self, namespace: str, name: str, channel: str, ids: Sequence[int] | None) -> int:
        """Give dead letters (all that are there now, or those with these ids) to their channel again; return how many.

        Raises StoreError (StoreFullError) when they cannot be written: the rest stay dead letters.
        """
        queue = await self._engine.loaded(namespace, name)
        found = queue.channel(channel)
        if queue.options.capture:  # without another copy, nothing else forgets the replays that have finished
            (log,) = queue.logs.values()
            await self.unfinished(queue, found, Ranges(found.position(log.id).done_in(0, log.visible)))
        async with self._lock(found):
            self._seqs.pop(found, None)
            return await self._replay(queue, found, ids)

    async def _replay(self, queue: Queue, found: Channel, ids: Sequence[int] | None) -> int:
        channel = found.name
        count = size = 0
        damaged: list[int] = []
        waiters: list[WaitedPublish] = []
        async for row in self._rows(queue, found, ids):
            if not row.meta:
                damaged.append(row.id)
                continue
            queue.require_unfrozen()
            waiter = WaitedPublish()
            waiters.append(waiter)
            queue.replay(found, row, self._pending.add(1, len(row.body), waiter.finish), self._engine.wall_us())
            self._engine.changed()
            count += 1
            size += len(row.body)
            if len(waiters) >= _REPLAY_ITEMS or size >= _REPLAY_BYTES:
                for each in waiters:
                    await each.wait()
                waiters, size = [], 0
        if ids is not None and not count and not damaged:
            raise QueueMessageNotFoundError(f"channel {channel!r} has none of these dead letters")
        for each in waiters:
            await each.wait()
        if damaged:
            raise StoreError(
                f"{len(damaged)} dead letters of channel {channel!r} are damaged in {self._engine.store.location} "
                f"and were not replayed ({', '.join(map(str, damaged[:10]))}); {count} others were. Check the disk, "
                "and remove them"
            )
        return count

    async def stored(self, namespace: str, name: str, channel: str, letter_id: int) -> DeadLetterRow:
        """Return the row of one dead letter. Raises QueueMessageNotFoundError."""
        queue = await self._engine.loaded(namespace, name)
        rows = await self._dead_page(queue, queue.channel(channel), max(0, letter_id - 1), 1)
        if not rows or rows[0].id != letter_id:
            raise QueueMessageNotFoundError(f"channel {channel!r} has no such dead letter")
        return rows[0]

    async def adopt(self, namespace: str, request: AdoptDeadLetter) -> None:
        """Take a piece of another shard's dead letter, and replay it with its last one.

        Raises ``ValueError`` for a piece out of order, and what `Queue.require_adoptable` raises.
        """
        queue = await self._engine.loaded(namespace, request.queue)
        channel = queue.channel(request.channel)
        body = self._arriving.pop(channel, bytearray())
        if not request.at:
            body.clear()
        if request.size > queue.options.message_bytes_max:
            raise MessageTooLargeError(f"the dead letter has {request.size} bytes, more than {queue.name!r} accepts")
        if request.at != len(body) or request.at + len(request.piece) > request.size:
            raise ValueError("that is not the next piece of the dead letter")
        body += request.piece
        if len(body) < request.size:
            self._arriving[channel] = body
            return
        dead = decode_row(MessageRow(0, 0, request.meta, bytes(body)))
        queue.require_adoptable(dead)
        waiter = WaitedPublish()
        queue.adopt(channel, dead, self._pending.add(1, len(body), waiter.finish), self._engine.wall_us())
        self._engine.changed()
        await waiter.wait()

    async def delete(self, namespace: str, name: str, channel: str, ids: Sequence[int] | None) -> int:
        """Drop dead letters (all, or those with these ids); return how many."""
        queue = await self._engine.loaded(namespace, name)
        found = queue.channel(channel)
        async with self._lock(found):
            self._seqs.pop(found, None)
            there = [row.id async for row in self._rows(queue, found, ids)]
            if ids is not None and not there:
                raise QueueMessageNotFoundError(f"channel {channel!r} has none of these dead letters")
            await self._engine.change(namespace, name, lambda changes: changes.delete_dead_letters(found, there))
        return len(there)


def _overflow(channel: Channel, ids: Sequence[int], changes: QueueChanges) -> Callable[[], None]:
    """Plan the deletion of dead letters above the limit."""
    delete = changes.delete_dead_letters(channel, ids)

    def apply() -> None:
        delete()
        changes.queue.counts["dead_dropped_overflow"] += len(ids)

    return apply


def _dead_letter(row: DeadLetterRow) -> DeadLetter:
    message = readable(MessageRow(row.partition, row.seq, row.meta, row.body))
    reasons = tuple(failure.reason for failure in failures_of(row.history))
    return DeadLetter(row.id, row.died_us, row.attempts, reasons, stored_message(row.partition, message, None))
