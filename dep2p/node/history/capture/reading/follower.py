"""Reads the log of one copy, page by page: first what the position lacks, then each message as it is committed.

A *visit* to a copy ends when the copy fails, when a page is held for a message that another copy may have, when the log
has been read to its end for such a search, or when an idle durable name should look at a copy that repair does not
connect with this one.

Invariant: the cursor passes a page only when that page is complete, and after any loss before it has been reported.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from dep2p.base.seams import time
from dep2p.base.system.clocks import asleep_s
from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import (
    Dep2pError,
)
from dep2p.node.history.capture.reading.bookmarks import OVERLAP_S, ReaderBookmarks
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.downtime import DowntimeWatch
from dep2p.node.history.capture.reading.durable import ReaderLoss
from dep2p.node.history.capture.reading.pages import REPLACED, PageDelivery
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.reading.repeats import note_coverage, settle_doubts
from dep2p.node.history.capture.sources import (
    CaptureSource,
    CopyClock,
    Sources,
    read_page,
)
from dep2p.protocols.capture.position import Step
from dep2p.protocols.capture.wire import (
    WAIT_MAX_S,
    Opened,
    Page,
    ReadLog,
)

_LIVE_PAGES_PER_S: Final = 50.0
"""The most pages a second with which a reader follows a busy log. A page and its confirmation cost as much as twenty
messages."""


class ReadingStart(NamedTuple):
    """What a reader knows when it begins to read."""

    topic: str
    reports_caught_up: bool
    first_ends: dict[int, int]
    """The end of each log when the subscription began. Later messages are live, and none replaces another."""
    bookmarks: ReaderBookmarks
    downtime: DowntimeWatch


class LogFollower:
    """Makes one reader's visits to the copies."""

    def __init__(
        self,
        sources: Sources,
        start: ReadingStart,
        copies: ReadableCopies,
        progress: ReadProgress,
        pages: PageDelivery,
        on_end: Callable[[], None],
    ) -> None:
        """``on_end`` is called whenever the reader has reached the end of a log."""
        self._sources = sources
        self._topic = start.topic
        self._copies = copies
        self._progress = progress
        self._pages = pages
        self._bookmarks = start.bookmarks
        self._on_end = on_end
        self._downtime = start.downtime
        self._first_ends = start.first_ends
        self._owes_caught_up = start.reports_caught_up
        self._has_left_at_end = False
        """Whether the reader left a queue of last values at its end, and so lacks none that the next has removed."""

    async def visit(self, source: CaptureSource) -> None:
        """Read one copy until the reader should try another. Raises Dep2pError."""
        try:
            await self._follow(source)
        except Dep2pError:
            self._downtime.note_failure(source)
            self._has_left_at_end = False
            raise

    async def _follow(self, source: CaptureSource) -> None:
        progress, position, copies, opened_s = self._progress, self._progress.position, self._copies, time.time()
        opened, after, is_own_cursor = await self._enter(source)
        log = opened.log
        first = ReadLog(
            capture=source.capture, topic=self._topic, log=log, after=0, run=opened.run, since_us=opened.since_us
        )
        end = self._first_ends.get(log, opened.end)
        self._first_ends = {}  # they hold for the first visit; a later one reads last values up to the present end
        self._bookmarks.last_until = end
        ahead: Page | None = None
        pace, is_live = TokenBucket(_LIVE_PAGES_PER_S, burst=8), False
        while True:
            while is_live and (pause_s := pace.take(trio.current_time())):  # noqa: ASYNC110  (a rate limit)
                await trio.sleep(pause_s)
            await progress.wait_for_room()
            if position.wants_last and after >= end:  # the last values are read, and live messages follow
                progress.take(Step(log, after, live_since_s=opened_s - OVERLAP_S))
                continue
            wait_s = self._wait_s()
            if (unread_after := position.skip_from(after, opened.run_ends)) > after:  # read at another copy
                progress.take(position.skipping_step(log, after, unread_after))
                after, ahead = unread_after, None
            request = replace(first, after=after, last_until=end if position.wants_last else 0)
            page = ahead or await self._next_page(source, replace(request, wait_s=wait_s))
            copies.note_page(source)
            await self._report_losses(log, page, is_own_cursor=is_own_cursor)
            is_live = page.is_end and bool(page.rows or wait_s)  # a copy that is stopping lets no request wait
            self._has_left_at_end &= not page.is_end
            is_own_cursor = not source.capture.is_last_only
            is_complete, ahead = await self._pages.deliver_and_fetch(source, opened, page, request)
            if is_complete:
                after = max(after, page.after)
                await self._finish_page(source, opened, page, replace(first, after=after))
            if await self._leaves(source, page, is_complete=is_complete, has_waited=bool(wait_s)):
                return

    async def _leaves(self, source: CaptureSource, page: Page, *, is_complete: bool, has_waited: bool) -> bool:
        """After a page, return whether the visit ends. A search pauses first, so that it does not spin."""
        if not is_complete or (self._copies.is_searching and page.is_end):
            self._copies.note_asked(source)
            await trio.sleep(0 if page.rows and is_complete else self._copies.search_pause_s())
            return True
        is_idle = has_waited and page.is_end and not page.rows
        if is_idle and self._progress.durable is not None and self._copies.prefer_other(source):
            self._has_left_at_end = source.capture.is_last_only
            return True
        return False

    async def _enter(self, source: CaptureSource) -> tuple[Opened, int, bool]:
        """Open a copy, and move the position into its log.

        Returns the log's state, the offset to read after, and whether that offset is where the reader has stopped. If
        the reader has been at another copy since, a cut there may concern only messages that it has had.
        """
        position, asked_s, slept_s = self._progress.position, time.time(), asleep_s()
        opened = await self._copies.open(source, position)
        self._pages.checks.use_clock(CopyClock.read(int(asked_s * 1e6), opened.now_us, int(time.time() * 1e6)))
        is_own_cursor = position.log in (0, opened.log) and not source.capture.is_last_only
        after = position.cursors.get(opened.log, opened.start)
        # A log that was restored from a backup gives the offsets after `kept_until` to other messages.
        is_restored = opened.kept_until is not None and after > opened.kept_until
        if is_restored:
            after = opened.kept_until or opened.start
        await self._downtime.check(source, opened)
        self._downtime.note_answer(slept_s)
        self._progress.take(Step(opened.log, after, run=opened.run, is_restored=is_restored))
        self._progress.note_coverage(opened)
        return opened, after, is_own_cursor

    def _wait_s(self) -> float:
        """Return how long the copy may wait for a new message: 0 if the reader needs to know where the log ends."""
        seeks_end = self._progress.position.wants_last or self._has_left_at_end or self._owes_caught_up
        return 0.0 if self._copies.is_searching or seeks_end else WAIT_MAX_S

    async def _next_page(self, source: CaptureSource, request: ReadLog) -> Page:
        slept_s = asleep_s()
        page = await read_page(self._sources, source, request)
        self._downtime.note_answer(slept_s)
        return page

    async def _report_losses(self, log: int, page: Page, *, is_own_cursor: bool) -> None:
        """Report what the copy has lost between the cursor and this page.

        A page is *cut* if retention or damage has taken messages there, and lists them as *removed* if it knows them.
        A queue of last values has no cut, but may have *replaced* a value that the reader has not had.
        """
        if page.removed:
            await self._progress.pass_removed(log, page.removed)
        elif page.is_damaged or (page.is_cut and is_own_cursor):
            await self._progress.pass_cut(log, ReaderLoss.DAMAGED if page.is_damaged else ReaderLoss.REMOVED)
        if page.lacks_replaced and not self._has_left_at_end:
            self._progress.report_gap(REPLACED)

    async def _finish_page(self, source: CaptureSource, opened: Opened, page: Page, read: ReadLog) -> None:
        """Move the cursor past a complete page, to ``read.after``, and do what is due at the end of the log."""
        self._copies.end_search(source)
        if self._progress.position.cursors.get(read.log) != read.after:
            self._progress.take(Step(read.log, read.after))
        if read.after >= opened.end and not source.capture.is_last_only:
            await settle_doubts(self._sources, source, read, self._progress)
            note_coverage(page, read.log, len(self._copies.listed), self._progress)
        if page.is_end or read.after >= opened.end:
            self._on_end()
            if self._owes_caught_up and not (self._progress.position.wants_last or self._copies.is_searching):
                self._owes_caught_up = False
                self._progress.subscription.put_caught_up()
