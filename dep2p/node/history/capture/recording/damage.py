"""Replaces a capture's corrupted messages with those of another copy, if the index still tells which ones they were.

A message is restored at its old offset, so readers, channels and Spark see no duplicate and no change of order.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import trio

from dep2p.errors import StoreError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import attributes_of
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.blocks import BLOCK_ITEMS
from dep2p.protocols.queues.message import is_damaged, pack_meta
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import MessageRow

_PATIENCE_S: Final = 60.0
"""The seconds after damage is found in which readers retry or use another copy. After that they get a gap."""
_LATE_US: Final = 60_000_000
"""A restored message that is this much older than its predecessor in the log is marked as fetched by repair.

The original mark was lost with the damaged message, so it is inferred from the age.
"""


class Replacement(NamedTuple):
    """The intact version of a damaged message, fetched from another copy."""

    seq: int
    message: RpcMessage
    stored_us: int


class LogDamage:
    """Tracks and restores the damaged offsets of one loaded queue. Its methods raise StoreError."""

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
        """Returns whether a round of repair has completed. A round refetches damaged messages that are not indexed."""
        self.is_sought: Callable[[], bool] = lambda: False
        """Returns whether repair has yet to ask some other copy for the most recently found damaged messages."""

    def collect(self) -> None:
        """Add the damaged ranges that reads of the store have found since the last call."""
        blocks, before = self._engine.blocks, self._seqs.items
        met = None if blocks is None else blocks.damaged.get(self._log.id)
        while met:
            self._seqs.add_range(*met.popleft())
        if self._seqs.items > before:
            self.findings, self._found_s = self.findings + 1, trio.current_time()
        self._seqs.drop_up_to(self._log.trimmed)

    def parts(self) -> list[range]:
        """Return the damaged offsets, in ranges whose messages fit into memory."""
        return [
            range(start, min(start + BLOCK_ITEMS, high + 1))
            for low, high in self._seqs
            for start in range(low, high + 1, BLOCK_ITEMS)
        ]

    async def is_lost(self, seqs: list[int]) -> bool:
        """Return whether a reader must get a gap for these damaged offsets. Raises StoreError while they may still be
        restored."""
        if await self.may_return(seqs):
            raise StoreError(f"a damaged part of the queue {self._queue.name!r} is being repaired from another copy")
        return not self.has_copies() or await self._is_indexed(seqs)

    async def may_return(self, seqs: list[int]) -> bool:
        """Return whether a reader should retry these damaged offsets, because their messages are or may be restored.

        False also records that a reader has skipped messages, so the loss stays reported even after a later repair.
        """
        self.collect()
        if await self._is_indexed(seqs):
            was_mended = self._queue.has_blocks and seqs[0] not in self._seqs
            if was_mended or (self.is_sought() and trio.current_time() < self._found_s + _PATIENCE_S):
                return True
        self._was_skipped = True
        return False

    async def _is_indexed(self, seqs: list[int]) -> bool:
        """Whether the index knows any of these offsets. Repair treats damaged messages that it does not know as
        missing."""
        indexed = await self._copy.keys_at(range(seqs[0], seqs[-1] + 1))
        return not set(seqs).isdisjoint(indexed.values())

    async def mend(self, part: range, found: Sequence[Replacement]) -> None:
        """Overwrite damaged messages in the range ``part`` with their replacements, which must be sorted by offset."""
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
