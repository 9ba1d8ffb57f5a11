"""Keeps the index of a long capture in its store, so that neither a start nor memory grows with the history.

Invariant: the stored index covers the log up to `IndexProgress.indexed`, and may have keys of removed messages. It
holds because all pages of a save commit together, after the messages that they name. The index is derived from the log,
so one that is damaged, or of another version, is built again.
"""

import zlib
from enum import IntEnum
from typing import Final, TypeVar

from msgspec import DecodeError, Struct, msgpack

from dep2p.protocols.capture.key_set import PAGE_BITS, PageNeededError, StoredKeys
from dep2p.protocols.capture.log_index import IndexTables, LogIndex, RepairedRun
from dep2p.protocols.queues.queue import Queue
from dep2p.queues.broker.engine import QueueEngine
from dep2p.storage.sqlite.history import BlockHistory

T = TypeVar("T")
_VERSION: Final = b"\x01"


class PageKind(IntEnum):
    """The highest bits of a page's number."""

    HEAD = 0
    KEYS = 1
    OVERTAKERS = 2
    LAST_VALUES = 3


class IndexProgress(Struct, kw_only=True):
    """How far a copy has followed its log."""

    indexed: int
    sealed: int
    pruned: tuple[int, int]
    repaired: list[RepairedRun]


class IndexHead(Struct):
    """The page that a start reads."""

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
        """As the start has found it."""

    @classmethod
    async def open(cls, engine: QueueEngine, queue: Queue) -> "IndexFile | None":
        """Return None for a queue that is not stored in blocks."""
        if engine.blocks is None or not queue.has_blocks:
            return None
        file = cls(engine, engine.blocks, queue.partition_ids[0])
        file.blocks.watch(queue.partition_ids[0])
        file.head = await file.read(PageKind.HEAD, IndexHead)
        return file

    async def read(self, kind: PageKind, form: type[T]) -> T | None:
        """Return the value of a kind that has one page; None if it is missing or unusable."""
        raw = await self._page(kind, 0)
        if raw is None or not raw.startswith(_VERSION):
            return None
        try:
            return msgpack.decode(zlib.decompress(raw[len(_VERSION) :]), type=form)
        except (zlib.error, DecodeError):
            return None

    async def write(self, kind: PageKind, value: Struct) -> None:
        """Commit the value of a kind that has one page."""
        await self._engine.call(self.blocks.save_index, self._partition, {kind << PAGE_BITS: _encoded(value)}, False)

    async def load(self, index: LogIndex, needed: PageNeededError) -> bool:
        """Bring a page of an index into memory. Return False if it is damaged."""
        raw = await self._page(PageKind.KEYS if needed.keys is index.keys else PageKind.OVERTAKERS, needed.page)
        if needed.is_open and raw is not None:
            needed.supply(raw)
        return not needed.is_open

    async def _page(self, kind: PageKind, page: int) -> bytes | None:
        return await self._engine.call(self.blocks.index_page, self._partition, kind << PAGE_BITS | page)

    async def save(self, index: LogIndex, progress: IndexProgress, *, is_new: bool) -> None:
        """Commit the changes of an index, one call at a time. ``is_new``: the stored pages are not its own."""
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
