"""Detects duplicates while a capture's index is being built, so that receipts need not wait for the index.

An author sends either a new message or one of its latest. Stored blocks have authors and seqnos in columns, from which
each author's highest seqnos are gathered far faster than an index.
"""

from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import trio

from dep2p.node.history.capture.envelope import AUTHOR_KEY_BYTES, captured_envelope, describe
from dep2p.node.queues.broker.inspector import QueueInspector
from dep2p.protocols.queues.blocks import BlockPart
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.partition_log import PartitionLog

_KEPT: Final = 256
_FEW: Final = 64
"""With at most this many messages left to read, no block is looked up: the end of the log is in memory."""

Scan = Callable[[int], Awaitable[tuple[list[QueuedMessage], int]]]


class LatestSeqnos:
    """The highest seqnos of each author among a log's messages above the offset ``after``."""

    def __init__(self, inspector: QueueInspector, log: PartitionLog, scan: Scan, after: int) -> None:
        self._inspector = inspector
        self._log = log
        self._scan = scan
        self._after = after
        self._seqnos: defaultdict[bytes, array[int]] = defaultdict(lambda: array("Q"))
        self._unknown_until: dict[bytes, int] = {}
        self._following = trio.Lock()

    def include_earlier(self, highest: Mapping[bytes, int]) -> None:
        """Record each stream's highest seqno in the earlier part of the log, which is not scanned.

        Up to that seqno, `has` then returns None (unknown) instead of False.
        """
        for stream, seqno in highest.items():
            self._forget_until(stream[:AUTHOR_KEY_BYTES], seqno)

    def has(self, stream: bytes, seqno: int) -> bool | None:
        """Return whether the log has a message; None if the message is too old to say. Call `follow` first."""
        author = stream[:AUTHOR_KEY_BYTES]
        if seqno in self._seqnos.get(author, ()):
            return True
        return None if seqno <= self._unknown_until.get(author, -1) else False

    async def follow(self) -> None:
        """Scan the log up to its current end. A cancelled call keeps its progress. Raises StoreError."""
        until = self._log.visible
        while self._after < until:
            async with self._following:
                found, self._after = await self._read()
                for author, seqnos in found:
                    self._add(author[-AUTHOR_KEY_BYTES:], seqnos)

    async def _read(self) -> tuple[list[tuple[bytes, list[int]]], int]:
        log, after = self._log, self._after
        if log.count(after + 1, log.visible) > _FEW:
            block = await self._inspector.block_after(log, after, BlockPart.HEADERS)
            if block is not None and (found := block.seqnos_by_author()) is not None:
                return list(found.items()), block.seqs[-1]
        messages, end = await self._scan(after)
        described = [describe(envelope) for each in messages if (envelope := captured_envelope(each))]
        return [(author, [seqno]) for _, author, seqno in described], end

    def _add(self, author: bytes, seqnos: list[int]) -> None:
        known = self._seqnos[author]
        known.fromlist(seqnos)
        if len(known) > 2 * _KEPT:
            rising = sorted(known)
            self._forget_until(author, rising[-_KEPT - 1])
            self._seqnos[author] = array("Q", rising[-_KEPT:])

    def _forget_until(self, author: bytes, seqno: int) -> None:
        self._unknown_until[author] = max(seqno, self._unknown_until.get(author, 0))
