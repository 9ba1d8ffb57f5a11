"""The damaged messages of a capture whose keys its index knows, and their return from another copy.

A message comes back under its old number. So readers, channels and Spark's offsets see no repeat and no new order.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import trio

from dep2p.errors import StoreError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.queues.blocks import BLOCK_ITEMS
from dep2p.protocols.queues.message import is_damaged, pack_meta
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import MessageRow
from dep2p.pubsub.capture.envelope import attributes_of
from dep2p.pubsub.capture.log_copy import LogCopy
from dep2p.queues.broker.engine import QueueEngine

_PATIENCE_S: Final = 60.0
"""For so long after damage is found, readers use another copy, or wait for one. Then they get a gap."""
_LATE_US: Final = 60_000_000
"""A message that is older than its place by this much had come by repair, and is marked so again."""


class Replacement(NamedTuple):
    """A damaged message, as another copy has it."""

    seq: int
    message: RpcMessage
    stored_us: int


class LogDamage:
    """The damage of one loaded queue. Its calls raise StoreError."""

    def __init__(self, engine: QueueEngine, queue: Queue, copy: LogCopy) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._copy = copy
        self._seqs = Ranges()
        self._found_s = 0.0
        self._was_skipped = False
        self.findings: int = 0
        """How often new damage was found."""
        self.has_copies: Callable[[], bool] = lambda: False
        """Whether repair has caught up with another copy, and so has fetched the damaged messages that have no key."""
        self.is_sought: Callable[[], bool] = lambda: False
        """Whether repair has yet to ask some other copy about the last finding."""

    def collect(self) -> None:
        """Take note of what reads of the store have met."""
        blocks, before = self._engine.blocks, self._seqs.items
        met = None if blocks is None else blocks.damaged.get(self._log.id)
        while met:
            self._seqs.add_range(*met.popleft())
        if self._seqs.items > before:
            self.findings, self._found_s = self.findings + 1, trio.current_time()
        self._seqs.drop_up_to(self._log.trimmed)

    def parts(self) -> list[range]:
        """Return the damaged numbers, in parts that fit into memory."""
        return [
            range(start, min(start + BLOCK_ITEMS, high + 1))
            for low, high in self._seqs
            for start in range(low, high + 1, BLOCK_ITEMS)
        ]

    async def is_lost(self, seqs: list[int]) -> bool:
        """Return whether a reader must be told of a gap at damaged numbers. Raises StoreError if they may come back."""
        if await self.may_return(seqs):
            raise StoreError(f"a damaged part of the queue {self._queue.name!r} is being repaired from another copy")
        return not self.has_copies() or await self._is_indexed(seqs)

    async def may_return(self, seqs: list[int]) -> bool:
        """Return whether a reader should read damaged numbers again. If not, it is taken to skip them."""
        self.collect()
        if await self._is_indexed(seqs):
            was_mended = self._queue.has_blocks and seqs[0] not in self._seqs
            if was_mended or (self.is_sought() and trio.current_time() < self._found_s + _PATIENCE_S):
                return True
        self._was_skipped = True
        return False

    async def _is_indexed(self, seqs: list[int]) -> bool:
        """Repair takes damaged messages without keys for missing ones."""
        indexed = await self._copy.keys_at(range(seqs[0], seqs[-1] + 1))
        return not set(seqs).isdisjoint(indexed.values())

    async def mend(self, part: range, found: Sequence[Replacement]) -> None:
        """Commit the replacements of some of a part, which are in rising order."""
        engine, log, options = self._engine, self._log, self._queue.options
        assert engine.blocks is not None
        earlier = log.stored(0, part.start - 1)
        late_us = await self._time_at(earlier[-1][1]) - _LATE_US if earlier else 0
        rows: list[MessageRow] = []
        for seq, message, stored_us in found:
            expires_us = stored_us + round(options.ttl_s * 1e6) if options.ttl_s else 0
            attributes = attributes_of(message, stored_us if stored_us < late_us else 0)
            rows.append(MessageRow(log.id, seq, pack_meta(stored_us, 0, expires_us, 0, 0) + attributes, message.data))
        await engine.call(engine.blocks.mend, log.id, rows, options.compression)
        self.collect()
        for row in rows:
            self._seqs.remove_range(row.seq, row.seq)
        log.cache.drop(log, [seq for seq in part if seq in log.rows and is_damaged(log.rows[seq])])
        if not (self._was_skipped or self._queue.counts["dropped_damaged"]):
            await engine.call(engine.blocks.withdraw_loss, rows)

    async def _time_at(self, seq: int) -> int:
        found = await self._engine.inspector.page(self._log, seq, 1, 1)
        return found[0].published_us if found else 0
