"""Knows the last message of each topic in a capturing queue's log.

A queue with ``capture_last`` removes the messages that a later one has replaced. Any other keeps them, and stores the
index on disk if it has a file, since searching a long history would take too long for a reader.
"""

import math
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import StoreError
from dep2p.node.history.capture.envelope import captured_envelope, describe, first_stored_us, headers_in
from dep2p.node.history.capture.index.index_file import IndexFile, PageKind
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.last_values import CapturedVersion, LastOfHistory, LastValues, StoredLastValues
from dep2p.node.history.capture.recording.log_loader import LoadedMessages, LogLoader
from dep2p.node.history.capture.recording.topic_search import TopicTest
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.queue import Queue

_TICK_S: Final = 1.0
_REPLACED_S: Final = 5.0
"""A replaced value is kept this long, so that live subscribers get every message."""
_FOLLOWED_TOPICS_MAX: Final = 100_000
"""The last values of a stored history are kept ready for so many topics. More are indexed when a reader asks."""
_UNSAVED_PER_TOPIC: Final = 16
"""The index is stored again after a block and this many messages for each topic, so that storing costs little."""


class _Replaced(NamedTuple):
    """A value that waits for its removal."""

    due_s: float
    seq: int
    topic: str


class LastValueIndex:
    """The index of one loaded queue. Each question first brings it up to date. Its calls raise StoreError."""

    def __init__(
        self, engine: QueueEngine, queue: Queue, loader: LogLoader, file: IndexFile | None, counts: Counter[str]
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._loader = loader
        self._file = file
        self._counts = counts
        self._last = LastValues(CapturedVersion.is_earlier) if queue.options.capture_last else LastOfHistory()
        self._updating = trio.Lock()
        self._replaced: deque[_Replaced] = deque()
        self._loaded_until = self._log.visible
        """The end of the log when the queue was loaded. Nobody knows what was removed before that."""
        self._saved_until = 0

    # Questions

    async def load(self, topic: str, is_wanted: TopicTest, after: int, until: int) -> LoadedMessages:
        """Load the unexpired last values of a topic or pattern that lie between two offsets."""
        await self._update()
        if has_wildcard(topic):
            seqs, end = self._last.find(after, until, self._loader.page_items, is_wanted)
        else:
            seqs, end = [seq for seq in [self._last.of(topic)] if after < seq <= until], until
        now_us = self._engine.wall_us()
        live = [seq for seq in seqs if (version := self._last.version_at(seq)) and version.ends_us > now_us]
        return await self._loader.get(live, end)

    async def without_outdated(self, messages: list[QueuedMessage]) -> list[QueuedMessage]:
        """Return the messages without the outdated values that repair has fetched, which would look like new ones."""
        if not (repaired := {each.seq for each in messages if repaired_us(each.attributes)}):
            return messages
        await self._update()
        return [each for each in messages if each.seq not in repaired or self._last.version_at(each.seq)]

    async def has_removed(self, topic: str, after: int, end: int) -> bool:
        """Return whether a queue of last values may have removed a message of the topic or pattern from a range."""
        if not self._queue.options.capture_last or not self._has_hole(after, end):
            return False
        await self._update()
        return self._has_hole(after, min(end, self._last.removed_until(topic, after)))

    def _has_hole(self, after: int, end: int) -> bool:
        return end > after and self._log.stored(after + 1, end) != [(after + 1, end)]

    # Tasks

    async def keep_on_disk(self, copy: LogCopy) -> None:
        """Follow the log, and store the index in the file from time to time, until cancelled."""
        last, file, log = self._last, self._file, self._log
        assert isinstance(last, LastOfHistory)
        assert file is not None
        while True:
            await trio.sleep(_TICK_S)
            with suppress(StoreError):
                if copy.is_saved and copy.backlog < self._loader.page_items and last.after < log.visible:
                    await self._update(_FOLLOWED_TOPICS_MAX)
                unsaved = log.count(self._saved_until + 1, after := last.after)
                if copy.is_saved and unsaved >= file.blocks.block_items + _UNSAVED_PER_TOPIC * last.topic_count:
                    await file.write(PageKind.LAST_VALUES, last.for_storing())
                    self._saved_until = after

    async def keep_compact(self) -> None:
        """Remove replaced values, once every channel has finished them, until cancelled."""
        while True:
            with suppress(StoreError):
                await self._update()
                await self._remove_replaced()
            await trio.sleep(_TICK_S)

    async def _remove_replaced(self) -> None:
        log, replaced, count = self._log, self._replaced, 0
        while replaced and replaced[0].due_s <= trio.current_time():
            _, seq, topic = replaced[0]
            if seq in log.kept:
                self._queue.withdraw(log, seq)
                self._engine.changed()
            elif not log.is_gone(seq):  # a channel still needs it
                break
            self._last.note_removed(seq, topic)
            replaced.popleft()
            count += 1
            if not count % self._loader.page_items:
                await self._engine.flush()

    # Indexing

    async def _update(self, topics_max: float = math.inf) -> None:
        """Index the log up to its present end. A cancelled call keeps its progress."""
        last, until = self._last, self._log.visible
        async with self._updating:
            if not last.after:
                await self._restore()
            last.trim(self._log.trimmed)
            while last.after < until and last.topic_count < topics_max:
                began_s = trio.current_time()
                messages, end = await self._loader.scan(last.after)
                self._add(messages)
                last.after = end
                await self._loader.rest_if_far_behind(end, began_s, len(messages))

    async def _restore(self) -> None:
        if self._file is not None and isinstance(self._last, LastOfHistory):
            stored = await self._file.read(PageKind.LAST_VALUES, StoredLastValues)
            if stored is not None and stored.after <= self._loaded_until:
                self._last.restore(stored)
                self._saved_until = stored.after

    def _add(self, messages: Sequence[QueuedMessage]) -> None:
        last, is_compacting = self._last, self._queue.options.capture_last
        due_s = trio.current_time() + _REPLACED_S
        loaded = [each.seq for each in messages if each.seq <= self._loaded_until and captured_envelope(each)]
        last.unknown_until = max([last.unknown_until, *loaded])
        for seq, topic, version in _versions(messages, with_replaced=is_compacting):
            if not last.has_room(topic):
                self._counts["last_values_dropped"] += 1
            elif (replaced := last.add(seq, topic, version)) and is_compacting:
                self._replaced.append(_Replaced(due_s, replaced, topic))


def _versions(page: Sequence[QueuedMessage], *, with_replaced: bool) -> list[tuple[int, str, CapturedVersion]]:
    """Return the offset, topic and version of each captured message in a page.

    ``with_replaced``: include those that their own author replaces within the page.
    """
    found: list[tuple[int, str, CapturedVersion]] = []
    later: dict[tuple[str, bytes], CapturedVersion] = {}
    for message in reversed(page):
        if not (envelope := captured_envelope(message)):
            continue
        topic, author, seqno = describe(envelope)
        newer = later.get((topic, author))
        if with_replaced or newer is None or not newer.replaces_own(seqno):
            version = CapturedVersion.of(author, seqno, headers_in(envelope), message.body, first_stored_us(message))
            later[topic, author] = version
            found.append((message.seq, topic, version))
    return found[::-1]
