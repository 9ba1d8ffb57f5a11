"""Reads the log of one copy, page by page: first what the reader lacks, then each message as it is committed.

A *copy* is one member's queue that captures the topic. By *repair*, copies fetch from each other what they lack. Each
has its own *log*, which begins a new *run* whenever its node starts. A *last-only* copy keeps just the newest message
of each topic. Apart from that, a reader of any copy may *want last values*: it then starts with those newest messages.

The reader's *position* records what it has read in all logs, and each `Step` updates it. It also has the *coverage*
of a log: up to which offset repair has brought its messages into a log that the reader has finished. After a change
of copies, the reader skips what that proves it has read.

A visit's *cursor* is the offset after which its next page begins. A *visit* lasts from opening a copy until:

- The copy fails.
- A page is *held* instead of *complete*, mostly because the copy lacks an earlier message. The reader then *searches*
  the other copies for that.
- A search has read the log to its end.
- A durable name is idle, and another copy may have messages that repair will not bring to this one.

Invariant: the cursor passes a page only when that page is complete, and after any loss before it has been reported.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio

from dep2p.base.seams import time
from dep2p.base.system.clocks import asleep_s
from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import Dep2pError
from dep2p.node.history.capture.reading.bookmarks import OVERLAP_S, ReaderBookmarks
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.downtime import DowntimeWatch
from dep2p.node.history.capture.reading.durable import ReaderLoss
from dep2p.node.history.capture.reading.pages import PageDelivery
from dep2p.node.history.capture.reading.progress import REPLACED, ReadProgress
from dep2p.node.history.capture.reading.repeats import record_coverage, settle_doubts
from dep2p.node.history.capture.sources import CaptureSource, CopyClock, Sources, read_page
from dep2p.protocols.capture.position import Step
from dep2p.protocols.capture.wire import WAIT_MAX_S, Opened, Page, ReadLog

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


@dataclass(slots=True)
class _Visit:
    """The state of one visit to a copy."""

    source: CaptureSource
    opened: Opened
    began_s: float
    cursor: int
    last_until: int
    """Up to this offset, a reader of last values gets only the newest message of each topic."""
    is_cut_a_loss: bool
    """Whether the reader lacks what retention has removed after the cursor. False just after a change of copies, since
    the reader may have read that part at the other one."""
    prefetched: Page | None = None
    """The page after the cursor, if it came while the one before was delivered."""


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
        """``on_end`` is called after each page that reaches the end of a log, or its end when the visit began."""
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
        self._is_rereading_values = False
        """True from leaving a last-only copy at its end, until the end of the next copy. The reader was up to date, so
        the values that the next copy has replaced are no loss to it."""

    async def visit(self, source: CaptureSource) -> None:
        """Read one copy until the reader should try another. Raises Dep2pError."""
        try:
            await self._follow(await self._open(source))
        except Dep2pError:
            self._downtime.note_failure(source)
            self._is_rereading_values = False  # during the outage, the reader may fall behind
            raise

    async def _open(self, source: CaptureSource) -> _Visit:
        """Open a copy, and move the position into its log."""
        position, began_s, slept_s = self._progress.position, time.time(), asleep_s()
        opened = await self._copies.open(source, position)
        self._pages.checks.use_clock(CopyClock.read(int(began_s * 1e6), opened.now_us, int(time.time() * 1e6)))
        comes_from_other_copy = bool(position.log) and position.log != opened.log
        is_cut_a_loss = not (comes_from_other_copy or source.capture.is_last_only)
        cursor = position.cursors.get(opened.log, opened.start)
        # A log that was restored from a backup gives the offsets after `kept_until` to other messages.
        is_restored = opened.kept_until is not None and cursor > opened.kept_until
        if is_restored:
            cursor = opened.kept_until or opened.start  # with 0, nothing of the reader's run was kept
        await self._downtime.check(source, opened)
        self._downtime.note_answer(slept_s)
        self._progress.take(Step(opened.log, cursor, run=opened.run, is_restored=is_restored))
        self._progress.carry_coverage_to_new_run(opened)
        last_until = self._bookmarks.last_until = self._first_ends.get(opened.log, opened.end)
        self._first_ends = {}  # they hold for the first visit; a later one reads last values up to the present end
        return _Visit(source, opened, began_s, cursor, last_until, is_cut_a_loss)

    async def _follow(self, visit: _Visit) -> None:
        """Fetch and deliver one page after another, until the visit ends."""
        pace = TokenBucket(_LIVE_PAGES_PER_S, burst=8)
        while True:
            await self._progress.wait_for_room()
            self._prepare_cursor(visit)
            wait_s = 0.0 if self._seeks_end() else WAIT_MAX_S
            page = visit.prefetched or await self._fetch(visit, wait_s)
            is_complete = await self._take_page(visit, page)
            if await self._leaves(visit.source, page, is_complete=is_complete, has_waited=bool(wait_s)):
                return
            # An empty page counts too, because a copy that is stopping lets no request wait.
            is_live = page.is_end and bool(page.rows or wait_s)
            while is_live and (pause_s := pace.take(trio.current_time())):  # noqa: ASYNC110  (a rate limit)
                await trio.sleep(pause_s)

    # Before a page

    def _prepare_cursor(self, visit: _Visit) -> None:
        """Turn to live messages once the last values are read, and skip what was read at another copy."""
        position, log = self._progress.position, visit.opened.log
        if position.wants_last and visit.cursor >= visit.last_until:
            # This step ends `wants_last`. At any other copy, the reader then reads all since that time.
            self._progress.take(Step(log, visit.cursor, live_since_s=visit.began_s - OVERLAP_S))
        read_until = position.skip_from(visit.cursor, visit.opened.run_ends)
        if read_until > visit.cursor:
            self._progress.take(position.skipping_step(log, visit.cursor, read_until))
            visit.cursor, visit.prefetched = read_until, None

    def _seeks_end(self) -> bool:
        """Whether the reader has something to do at the log's end, so that the copy must not wait for news there."""
        is_in_values = self._progress.position.wants_last or self._is_rereading_values
        return is_in_values or self._owes_caught_up or self._copies.is_searching

    def _request(self, visit: _Visit, wait_s: float = 0.0) -> ReadLog:
        """Return the request for the page after the cursor."""
        return ReadLog(
            capture=visit.source.capture,
            topic=self._topic,
            log=visit.opened.log,
            after=visit.cursor,
            last_until=visit.last_until if self._progress.position.wants_last else 0,
            wait_s=wait_s,
            run=visit.opened.run,
            since_us=visit.opened.since_us,
        )

    async def _fetch(self, visit: _Visit, wait_s: float) -> Page:
        slept_s = asleep_s()
        page = await read_page(self._sources, visit.source, self._request(visit, wait_s))
        self._downtime.note_answer(slept_s)
        return page

    # A page

    async def _take_page(self, visit: _Visit, page: Page) -> bool:
        """Deliver a page. If it is complete, move the cursor past it and return True."""
        source, opened = visit.source, visit.opened
        self._copies.note_page(source)
        await self._report_losses(visit, page)
        visit.is_cut_a_loss = not source.capture.is_last_only  # the cursor is now where the reader has stopped
        if page.is_end:
            self._is_rereading_values = False
        is_complete, visit.prefetched = await self._pages.deliver_and_fetch(source, opened, page, self._request(visit))
        if not is_complete:
            return False
        self._copies.end_search(source)
        visit.cursor = max(visit.cursor, page.after)
        if self._progress.position.cursors.get(opened.log) != visit.cursor:  # its last offsets had nothing to read
            self._progress.take(Step(opened.log, visit.cursor))
        if page.is_end or visit.cursor >= opened.end:
            await self._note_end(visit, page)
        return True

    async def _report_losses(self, visit: _Visit, page: Page) -> None:
        """Report what the copy has lost between the cursor and this page.

        A page is *cut* if retention or damage has taken messages there, and lists them as *removed* if it knows them.
        A last-only copy has no cut, but may have *replaced* a value that the reader has not had.
        """
        log = visit.opened.log
        if page.removed:
            await self._progress.pass_removed(log, page.removed)
        elif page.is_damaged or (page.is_cut and visit.is_cut_a_loss):
            await self._progress.pass_cut(log, ReaderLoss.DAMAGED if page.is_damaged else ReaderLoss.REMOVED)
        if page.lacks_replaced and not self._is_rereading_values:
            self._progress.report_gap(REPLACED)

    # After a page

    async def _note_end(self, visit: _Visit, page: Page) -> None:
        """Do what is due once the reader has reached the log's end, or the end that it had at the opening."""
        if visit.cursor >= visit.opened.end and not visit.source.capture.is_last_only:
            # A message that was dropped as a repeat without proof is *in doubt*. Only a whole log can give the proof.
            await settle_doubts(self._sources, visit.source, self._request(visit), self._progress)
            record_coverage(page, visit.opened.log, len(self._copies.listed), self._progress)
        self._on_end()
        if self._owes_caught_up and not (self._progress.position.wants_last or self._copies.is_searching):
            self._owes_caught_up = False
            self._progress.subscription.put_caught_up()

    async def _leaves(self, source: CaptureSource, page: Page, *, is_complete: bool, has_waited: bool) -> bool:
        """Return whether the visit ends. A search pauses first, so that it does not spin."""
        if not is_complete or (self._copies.is_searching and page.is_end):
            self._copies.note_asked(source)
            await trio.sleep(0 if page.rows and is_complete else self._copies.search_pause_s())
            return True
        is_idle = has_waited and page.is_end and not page.rows
        if is_idle and self._progress.durable is not None and self._copies.prefer_other(source):
            self._is_rereading_values = source.capture.is_last_only
            return True
        return False
