"""Finds a topic's messages in a capturing queue's log, by an index where that saves a scan."""

from collections.abc import Callable
from functools import cache
from typing import Final

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.node.history.capture.index.index_file import IndexFile
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.recording.log_loader import LoadedMessages, LogLoader
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.queue import Queue

_RARE: Final = 8
"""A subscription that matches at most one message in this many is served from the topic index instead of by a scan."""

TopicTest = Callable[[str], object]


class TopicSearch:
    """Searches the blocks of the index file if there is one, and otherwise the index in memory."""

    def __init__(
        self, engine: QueueEngine, queue: Queue, loader: LogLoader, copy: LogCopy, file: IndexFile | None
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._loader = loader
        self._copy = copy
        self._file = file

    def test_of(self, topic: str) -> TopicTest | None:
        """Return a test of whether a message's topic matches; None if ``topic`` is all that the queue captures."""
        return None if topic == self._queue.options.capture else matcher(topic)

    async def next_after(self, topic: str, after: int) -> LoadedMessages:
        """Load the next messages that may match a topic or pattern. After a scan, others are among them."""
        if (is_wanted := self.test_of(topic)) is None:
            return await self._loader.scan(after)
        if self._file is not None:
            return await self._by_blocks(self._file, topic, is_wanted, max(after, self._log.trimmed))
        return await self._by_memory(topic, is_wanted, after)

    async def _by_blocks(self, file: IndexFile, topic: str, is_wanted: TopicTest, after: int) -> LoadedMessages:
        @cache
        def matches(name: bytes) -> object:
            return is_wanted(name.decode(errors="replace"))

        if after < self._loader.cached_after:
            test = matches if has_wildcard(topic) else topic.encode().__eq__
            seqs, end = await self._engine.call(file.blocks.search, self._log.id, after, test, self._loader.page_items)
            if after < end <= self._log.visible:
                return await self._still_stored(seqs, end)
        return await self._loader.scan(after)

    async def _by_memory(self, topic: str, is_wanted: TopicTest, after: int) -> LoadedMessages:
        index, indexed, page_items = self._copy.index, self._copy.indexed, self._loader.page_items
        if (backlog := min(indexed - after, len(index.keys))) > page_items:
            wanted = is_wanted if has_wildcard(topic) else topic
            seqs = index.candidates(wanted, max(after, self._log.trimmed), backlog // _RARE, page_items)
            if seqs is not None:  # the topic is rare
                return await self._still_stored(seqs, seqs[-1] if len(seqs) == page_items else indexed)
        return await self._loader.scan(after)

    async def _still_stored(self, seqs: list[int], end: int) -> LoadedMessages:
        return await self._loader.get([seq for seq in seqs if not self._log.is_gone(seq)], end)
