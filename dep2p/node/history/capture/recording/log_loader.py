"""Loads the messages of a capturing queue's log, one page at a time, from a cache or from the store."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import trio

from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS, LiveFirst
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.inspector import readable
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.recent import RecentMessages

_PAGE_ITEMS: Final = 1_024
_PAGE_BYTES: Final = 786_432


class LoadedMessages(NamedTuple):
    """Messages in the order of the log."""

    messages: list[QueuedMessage]
    end: int
    """The offset up to which no wanted message is missing from them. The next load continues after it."""


class LogLoader:
    """The one way in which a capture reads its own log. Its calls raise StoreError."""

    def __init__(self, engine: QueueEngine, queue: Queue, message_bytes_max: int, pace: LiveFirst) -> None:
        self._engine = engine
        self._log = queue.logs[queue.partition_ids[0]]
        self._pace = pace
        self._recent = RecentMessages(self._log.visible)
        self.page_bytes: int = min(_PAGE_BYTES, message_bytes_max * 3 // 4)
        """The most bytes of one page, so that a reply with it fits into a message."""

    @property
    def page_items(self) -> int:
        """The most messages of one page."""
        return _PAGE_ITEMS

    @property
    def cached_after(self) -> int:
        """The offset after which all messages are in the cache."""
        return self._recent.after

    def cache(self, committed: list[QueuedMessage], *, is_complete: bool) -> None:
        """Keep the messages of a commit for live readers. If some are missing, the cache begins anew behind them."""
        if is_complete:
            self._recent.add(committed)
        else:
            self._recent = RecentMessages(self._log.visible)

    async def scan(self, after: int) -> LoadedMessages:
        """Load the next messages after an offset, of all topics."""
        log, end = self._log, max(after, self._log.visible)
        if after >= end:
            await trio.lowlevel.checkpoint()
            return LoadedMessages([], end)
        if after >= self._recent.after and (recent := self._recent.page(after, _PAGE_ITEMS)):
            await trio.lowlevel.checkpoint()
            return LoadedMessages([each for each in recent if not log.is_gone(each.seq)], recent[-1].seq)
        messages = await self._engine.inspector.page(log, max(after, log.trimmed) + 1, _PAGE_ITEMS, self.page_bytes)
        return LoadedMessages(messages, messages[-1].seq if messages else end)

    async def get(self, seqs: list[int], end: int) -> LoadedMessages:
        """Load as many of the listed messages as fit into a page. The list has all wanted ones up to ``end``."""
        count = self._fitting(seqs)
        if count < len(seqs):
            seqs, end = seqs[:count], seqs[count - 1]
        rows = await self._engine.call(self._engine.store.get, self._log.id, seqs) if seqs else []
        return LoadedMessages(list(map(readable, rows)), end)

    def _fitting(self, seqs: Sequence[int]) -> int:
        """Return how many of these messages fit into a page, and at least one."""
        log = self._log
        if not seqs or sum([log.size_of(*each) for each in log.stored(seqs[0], seqs[-1])]) <= self.page_bytes:
            return len(seqs)
        sizes = accumulate([0 if log.is_gone(seq) else log.size_of(seq, seq) for seq in seqs])
        return max(1, bisect_right(list(sizes), self.page_bytes))

    async def rest_if_far_behind(self, after: int, began_s: float, items: int) -> None:
        """Pause after a page if a long backlog follows it, so that live messages go first."""
        if self._log.count(after + 1, self._log.visible) > LONG_JOB_ITEMS:
            await self._pace.rest(began_s, items)
