"""Answers a reader's request for a page of a capturing queue's log.

A request asks for one of three things: listed offsets, the last value of each topic, or the next messages after an
offset. Only the third may wait, and tells the reader of its gaps.
"""

from collections.abc import Sequence
from itertools import groupby
from typing import Final

import trio
from msgspec import Struct
from msgspec.structs import replace

from dep2p.node.history.capture.envelope import captured_envelope, describe, identify
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.recording.damage import LogDamage
from dep2p.node.history.capture.recording.last_value_index import LastValueIndex
from dep2p.node.history.capture.recording.log_loader import LogLoader
from dep2p.node.history.capture.recording.topic_search import TopicSearch
from dep2p.node.history.capture.recording.waiting_reads import WaitingReads
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.wire import Page, ReadLog, Row
from dep2p.protocols.queues.attributes import LEFT_KEY, late_us, repaired_us
from dep2p.protocols.queues.message import QueuedMessage, is_damaged
from dep2p.protocols.queues.queue import Queue

_ROW_BYTES: Final = 48
"""What a row adds to its envelope and data, when it is encoded."""
_DEADLINE_BYTES: Final = 18
_PAGES_MAX: Final = 16
"""The most pages of the log that one request scans, so that searching a long log takes many short requests."""
_REMOVAL_LAG_US: Final = 3_000_000
"""An expired message is normally removed within this time. Withholding it sooner would give each new reader a gap."""


class PageSources(Struct, frozen=True):
    """The parts of a capture from which a page is made."""

    loader: LogLoader
    search: TopicSearch
    last_values: LastValueIndex
    waiting: WaitingReads
    copy: LogCopy
    damage: LogDamage


class LogPages:
    """The pages of one loaded queue. Its calls raise StoreError."""

    def __init__(self, engine: QueueEngine, queue: Queue, sources: PageSources) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._sources = sources

    async def read(self, request: ReadLog) -> Page:
        """Return the page that a request asks for."""
        asked_us = self._engine.wall_us()
        if request.only:
            page = await self._listed(request)
        else:
            page = await (self._last_values(request) if request.last_until else self._next(request))
        if not page.left_ms:
            return page
        return replace(page, left_ms={seq: at_ms - asked_us // 1_000 - 1 for seq, at_ms in page.left_ms.items()})

    async def _listed(self, request: ReadLog) -> Page:
        seqs = sorted({seq for seq in request.only if seq <= self._log.visible and not self._log.is_gone(seq)})
        return self._page(request, *await self._sources.loader.get(seqs, max(request.only)))

    async def _last_values(self, request: ReadLog) -> Page:
        is_wanted = self._sources.search.test_of(request.topic) or bool
        messages, end = await self._sources.last_values.load(
            request.topic, is_wanted, request.after, request.last_until
        )
        return self._page(request, [each for each in messages if not self._is_withheld(each)], end)

    async def _next(self, request: ReadLog) -> Page:
        """Search until a page has something to tell the reader, or the wait or `_PAGES_MAX` is used up."""
        loader, waiting, copy = self._sources.loader, self._sources.waiting, self._sources.copy
        after, deadline_s, pages = request.after, trio.current_time() + request.wait_s, 0
        while True:
            pages += 1
            if request.wait_s and self._has_seen_all(after):
                after = await waiting.wait(request.topic, after, deadline_s)
            began_s = trio.current_time()
            covered, left_out = copy.covered, copy.left_out  # what repair adds during the search is not in this page
            messages, end = await self._next_alike(request.topic, after)
            page = await self._with_gaps(self._page(request, messages, end), request.topic, after, messages)
            if await self._sources.last_values.has_removed(request.topic, after, page.after):
                return replace(page, lacks_replaced=True)
            if len(messages) == loader.page_items:
                await loader.rest_if_far_behind(page.after, began_s, len(messages))
            has_news = page.rows or page.is_cut or page.overtakers
            has_waited = page.is_end and (waiting.is_draining or trio.current_time() >= deadline_s)
            if has_news or has_waited or pages >= _PAGES_MAX:
                return replace(page, covered=covered, left_out=left_out) if page.is_end else page
            after = end

    def _has_seen_all(self, after: int) -> bool:
        """Return whether a reader at this offset may wait: no message and no removal lies ahead of it."""
        sources = self._sources
        return after >= max(sources.waiting.watched, self._log.trimmed, sources.copy.index.removals.highest)

    async def _next_alike(self, topic: str, after: int) -> tuple[list[QueuedMessage], int]:
        """Load the next messages that are all deliverable, all damaged, or all withheld as expired.

        The last two kinds get pages of their own, so that the reader's gap is in the right place.
        """
        messages, end = await self._sources.search.next_after(topic, after)
        if self._queue.options.capture_last:
            messages = await self._sources.last_values.without_outdated(messages)
        if not messages:
            return messages, end
        alike = list(next(groupby(messages, self._is_withheld))[1]) if self._queue.options.ttl_s else messages
        alike = list(next(groupby(alike, is_damaged))[1])
        return alike, alike[-1].seq if len(alike) < len(messages) else end

    def _is_withheld(self, message: QueuedMessage) -> bool:
        """Return whether a message has expired, and is still stored because the clock is doubted or removal lags."""
        wall_us = self._engine.wall_us()
        if self._queue.expiry.withholds(message.expires_us, wall_us):
            return True
        return 0 < message.expires_us <= wall_us - _REMOVAL_LAG_US and not is_damaged(message)

    async def _with_gaps(self, page: Page, topic: str, after: int, messages: Sequence[QueuedMessage]) -> Page:
        """Add to a page what its range lacks, from ``after`` on: removed, withheld, damaged and overtaken messages."""
        if not self._queue.options.capture_last:
            copy, end = self._sources.copy, page.after + page.is_partial
            await copy.update_if_repaired()
            is_cut, removed = await copy.removed(after, end, self._sources.search.test_of(topic) or bool)
            overtakers = await copy.paged(copy.index.overtakers, after, end)
            page = replace(page, is_cut=is_cut, removed=removed, overtakers=overtakers)
        if not messages:
            return page
        if self._is_withheld(messages[0]):
            page = _as_removed(page)
        if is_damaged(messages[0]) and await self._sources.damage.is_lost([each.seq for each in messages]):
            page = replace(page, is_cut=True, removed=[], is_damaged=True)
        return page

    def _page(self, request: ReadLog, messages: Sequence[QueuedMessage], end: int) -> Page:
        """Return a page with as many of the wanted messages as fit. No others lie before the offset ``end``.

        A message that is larger than a page travels alone, in parts. Until `read`, ``left_ms`` counts from 1970.
        """
        rows: list[Row] = []
        repaired: list[int] = []
        left_ms: dict[int, int] = {}
        room = page_bytes = self._sources.loader.page_bytes
        is_wanted = None if request.last_until else self._sources.search.test_of(request.topic)
        for message in messages:
            envelope = captured_envelope(message)
            if not envelope or (is_wanted is not None and not is_wanted(describe(envelope)[0])):
                continue
            if stored_us := repaired_us(message.attributes):
                if stored_us < request.since_us:
                    continue
                repaired.append(message.seq)
            if LEFT_KEY in message.attributes and (at_us := late_us(message.attributes, message.published_us)):
                left_ms[message.seq], room = at_us // 1_000, room - _DEADLINE_BYTES
            data = message.body if rows else message.body[request.offset :]
            room -= len(envelope) + len(data) + _ROW_BYTES
            if room < 0:
                if rows:
                    return Page(rows, message.seq - 1, repaired=repaired, left_ms=left_ms)
                size = max(page_bytes // 4, len(data) + room)
                if size < len(data):
                    part = (message.seq, stored_us or message.published_us, envelope, data[:size])
                    return Page([part], message.seq - 1, repaired=repaired, is_partial=True, left_ms=left_ms)
            rows.append((message.seq, stored_us or message.published_us, envelope, data))
        return Page(rows, end, end >= (request.last_until or self._log.visible), repaired=repaired, left_ms=left_ms)


def _as_removed(page: Page) -> Page:
    """Turn the rows of a page into removals. The reader reports those that it has not read at another copy."""
    if not page.rows:
        return replace(page, overtakers=[])  # or the reader would fetch withheld messages out of turn
    withheld = [(seq, *identify(envelope)[:2]) for seq, _, envelope, _ in page.rows]
    return Page([], page.after + page.is_partial, is_cut=True, removed=[*page.removed, *withheld])
