"""Stores the index of a long capture on disk, so that neither startup time nor memory grows with the history.

Invariant: the stored index covers the log up to `IndexProgress.indexed`, and may have keys of removed messages. That
holds because all pages of a save commit together, after the messages that they name. The index is derived from the log,
so one that is damaged, or of another version, is rebuilt.
"""

import zlib
from enum import IntEnum
from typing import Final

from msgspec import DecodeError, Struct, msgpack

from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.key_set import PAGE_BITS, PageNeededError, StoredKeys
from dep2p.protocols.capture.log_index import IndexTables, LogIndex, RepairedRun
from dep2p.protocols.queues.queue import Queue
from dep2p.storage.sqlite.history import BlockHistory

_VERSION: Final = b"\x01"


class PageKind(IntEnum):
    """What a stored page of the index contains. The value forms the highest bits of the page's number."""

    HEAD = 0
    KEYS = 1
    OVERTAKERS = 2
    LAST_VALUES = 3


class IndexProgress(Struct, kw_only=True):
    """How far the log had been indexed and packed into blocks when the index was saved, and the state of pruning and
    repair."""

    indexed: int
    sealed: int
    pruned: tuple[int, int]
    repaired: list[RepairedRun]


class IndexHead(Struct):
    """The root page of the index, which is read at startup."""

    progress: IndexProgress
    tables: IndexTables
    keys: StoredKeys
    overtakers: StoredKeys


class IndexFile:
    """The stored index of one capturing queue. Its calls raise StoreError."""

    def __init__(self, engine: QueueEngine, blocks: BlockHistory, partition: int) -> None:
        self._engine = engine
        self.blocks: BlockHistory = blocks
        self._partition = partition
        self.head: IndexHead | None = None
        """The root page as it was at startup; None if it was missing or unusable."""

    @classmethod
    async def open(cls, engine: QueueEngine, queue: Queue) -> "IndexFile | None":
        """Open a queue's stored index and read its root page. Return None for a queue that is not stored in blocks."""
        if engine.blocks is None or not queue.has_blocks:
            return None
        file = cls(engine, engine.blocks, queue.partition_ids[0])
        file.blocks.watch(queue.partition_ids[0])
        file.head = await file.read(PageKind.HEAD, IndexHead)
        return file

    async def read[T](self, kind: PageKind, form: type[T]) -> T | None:
        """Read and decode the only page of a ``kind``; None if it is missing, damaged or of another version."""
        raw = await self._page(kind, 0)
        if raw is None or not raw.startswith(_VERSION):
            return None
        try:
            return msgpack.decode(zlib.decompress(raw[len(_VERSION) :]), type=form)
        except zlib.error, DecodeError:
            return None

    async def write(self, kind: PageKind, value: Struct) -> None:
        """Commit a value as the only page of a ``kind``."""
        await self._engine.call(self.blocks.save_index, self._partition, {kind << PAGE_BITS: _encoded(value)}, False)

    async def load(self, index: LogIndex, needed: PageNeededError) -> bool:
        """Read the index page that ``needed`` asks for into memory. Return False if the page is missing or damaged."""
        raw = await self._page(PageKind.KEYS if needed.keys is index.keys else PageKind.OVERTAKERS, needed.page)
        if needed.is_open and raw is not None:
            needed.supply(raw)
        return not needed.is_open

    async def _page(self, kind: PageKind, page: int) -> bytes | None:
        return await self._engine.call(self.blocks.index_page, self._partition, kind << PAGE_BITS | page)

    async def save(self, index: LogIndex, progress: IndexProgress, *, is_new: bool) -> None:
        """Commit the changed pages of an index. Calls must not overlap. ``is_new``: the index was built anew, and
        replaces all stored pages."""
        keys, overtakers = index.keys.snapshot(), index.overtaking.snapshot()
        head = IndexHead(progress, index.tables, keys.head, overtakers.head)
        pages: dict[int, bytes | None] = {PageKind.HEAD << PAGE_BITS: _encoded(head)}
        for kind, snapshot in ((PageKind.KEYS, keys), (PageKind.OVERTAKERS, overtakers)):
            pages.update({kind << PAGE_BITS | page: raw for page, raw in snapshot.pages.items()})
        await self._engine.flush()  # the floors of the keys that have left it
        await self._engine.call(self.blocks.save_index, self._partition, pages, is_new)
        index.keys.stored(keys)
        index.overtaking.stored(overtakers)


def _encoded(value: Struct) -> bytes:
    return _VERSION + zlib.compress(msgpack.encode(value), 1)
