"""Puts the messages of a page into a subscription, in the order of their authors.

A *page* is a part of one copy's log, with a *row* for each stored message. A message has two numbers. Its *offset* is
its place in that log, and differs between copies. Its *seqno* is from its author, and is the same everywhere. A *step*
is the update by which the reader's position records a message as read.

A page is *complete* if each row was delivered, or passed as a repeat or with a gap. It is *held* if delivery stops at
a row, because an earlier message may be at another copy, or because a leaf does not know the author's rights yet.

Invariant: a held page leaves the position just before that row, so the page can be read again.
"""

from bisect import bisect_left
from collections import deque
from contextlib import suppress
from operator import itemgetter
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.errors import Dep2pError
from dep2p.node.history.capture.envelope import authentic
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS
from dep2p.node.history.capture.reading.bookmarks import ReaderBookmarks
from dep2p.node.history.capture.reading.context import ReaderContext
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.predecessors import PredecessorCheck
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.reading.read_ahead import ReadAhead
from dep2p.node.history.capture.reading.row_checks import RowChecks
from dep2p.node.history.capture.reading.runs import CheckedRows, RunDelivery
from dep2p.node.history.capture.sources import CaptureSource, read_page
from dep2p.protocols.capture.position import OUT_OF_TURN, Step
from dep2p.protocols.capture.wire import Opened, Page, ReadLog, Row, timed_like
from dep2p.topic_types import TopicMessage

_offset_of: Final = itemgetter(0)
"""Returns the offset of a row, or of an overtaker."""
_ROWS_PER_TURN: Final = 128
"""How many signatures are checked before other tasks get a turn."""


class PageDelivery:
    """Delivers pages to one subscription."""

    def __init__(
        self,
        context: ReaderContext,
        topic: str,
        copies: ReadableCopies,
        progress: ReadProgress,
        bookmarks: ReaderBookmarks,
        timed_starts: dict[int, Opened],
    ) -> None:
        """``timed_starts`` has, for a subscription that starts at a time, the state of each log at its start."""
        self._context = context
        self._copies = copies
        self._progress = progress
        self._subscription = progress.subscription
        self._bookmarks = bookmarks
        self._timed_starts = timed_starts
        self.checks: RowChecks = RowChecks(context, topic, progress)
        self._predecessors = PredecessorCheck(context.sources, topic, copies, progress)
        self._runs = RunDelivery(context, topic, progress, bookmarks, timed_starts)
        self._searched_until: dict[tuple[int, bytes], int] = {}
        """By log and author's stream, the seqno up to which the `ReadAhead` of earlier pages has searched."""

    async def deliver_and_fetch(
        self, source: CaptureSource, opened: Opened, page: Page, request: ReadLog
    ) -> tuple[bool, Page | None]:
        """Deliver a page while fetching the next. Return whether it is complete, and the next page if it has come."""
        if page.overtakers:
            return await self._deliver_reordered(source, opened, page, request), None
        # After the last values, the next request differs from this one.
        if page.is_end or len(page.rows) < _ROWS_PER_TURN or page.after == request.last_until:
            return await self._deliver(source, opened, page), None
        fetched: list[Page] = []

        async def fetch() -> None:
            with suppress(Dep2pError):  # the next request raises it again
                fetched.append(await read_page(self._context.sources, source, replace(request, after=page.after)))

        is_complete = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fetch)
            is_complete = await self._deliver(source, opened, page)
            if not is_complete:
                nursery.cancel_scope.cancel()
        return is_complete, next(iter(fetched), None)

    async def _deliver_reordered(self, source: CaptureSource, opened: Opened, page: Page, request: ReadLog) -> bool:
        """Deliver a page whose log is not in its authors' order, and return whether the page is complete.

        A log can have an author's message 8 before its 7, if repair has brought 7 later. The page then lists 8 as an
        *overtaker*. So delivery pauses before 8, and 7 is fetched from further ahead and delivered first.
        """
        ahead = ReadAhead(self._context.sources, source, request, page, self._progress.position, self._searched_until)
        start = 0
        for overtaker in page.overtakers:
            end = bisect_left(page.rows, _offset_of(overtaker), start, key=_offset_of)
            if not await self._deliver(source, opened, replace(page, rows=page.rows[start:end])):
                return False
            while overtaken := await ahead.next_before(overtaker):
                await self._progress.wait_for_room()
                # Their true offsets would move the cursor past the rows in between.
                out_of_turn = Page(
                    [timed_like(row, (OUT_OF_TURN, *row[1:])) for row in overtaken], 0, repaired=[OUT_OF_TURN]
                )
                if not await self._deliver(source, opened, out_of_turn):
                    return False
                self._copies.note_filled()
            start = end
        return await self._deliver(source, opened, replace(page, rows=page.rows[start:]))

    async def _deliver(self, source: CaptureSource, opened: Opened, page: Page) -> bool:
        """Check and deliver a page's rows in their own order, and return whether the page is complete."""
        await trio.lowlevel.checkpoint_if_cancelled()  # a durable name may have been taken just as the page arrived
        pubsub, repaired, began_s = self._context.pubsub, set(page.repaired), trio.current_time()
        last: TopicMessage | None = None
        try:
            for start in range(0, len(page.rows), _ROWS_PER_TURN):
                rows = page.rows[start : start + _ROWS_PER_TURN]
                if len(rows) == _ROWS_PER_TURN:
                    await self._give_way(began_s, opened.end - _offset_of(rows[0]))
                    began_s = trio.current_time()
                if pubsub.hubs.is_leaf and not await self.checks.learn_authors(rows):
                    return False
                unread: CheckedRows = deque(self._context.verified.of(rows) or authentic(rows, pubsub.check_signature))
                while unread:
                    row, signed = unread.popleft()
                    checked = self.checks.checked(source, opened.log, row, signed, _offset_of(row) in repaired)
                    if checked is None or signed is None:  # a repeat or a refused row, which the position has passed
                        continue
                    step, message = checked
                    if (in_order := await self._predecessors.check(source, opened, page, step, message)) is None:
                        return False
                    if await self._put(opened, row, in_order, message):
                        # The fast path: the same author's next messages may follow in one batch, which leaves `unread`.
                        run = self._runs.deliver(source, opened, signed, in_order, unread) if unread else []
                        last = run[-1] if run else message
            return True
        finally:
            if last is not None:  # also after a part of the page, which the program gets all the same
                self._mark_last(last, opened)

    async def _put(self, opened: Opened, row: Row, step: Step, message: TopicMessage) -> bool:
        """Move the position past a checked message, and return whether the subscription got that message."""
        progress, has_validators = self._progress, message.topic in self._context.pubsub.validators.by_topic
        if self._is_too_old(opened.log, row) or (has_validators and not await self.checks.passes_validators(message)):
            progress.take(step)
            return False
        durable = progress.durable
        # Under ``order_by``, a message is set aside behind a failed one of its key, and is delivered after that.
        is_set_aside = (
            durable is not None
            and durable.set_aside.has_ordered_lines
            and durable.joins_line(step, message.id, message.topic)
        )
        progress.take(step, message)
        if is_set_aside:
            return False
        self._subscription.put(message)
        if self._bookmarks.marks_each:
            self._bookmarks.note(message.id, opened, message.received_at_s)
        return True

    def _is_too_old(self, log: int, row: Row) -> bool:
        """Return whether a message is older than the start time, although it is stored after the starting offset.

        Repair appends old messages to a log. One that came after the subscription began is live, and never too old.
        """
        start = self._timed_starts.get(log)
        offset, stored_us, _, _ = row
        return start is not None and stored_us < start.since_us and offset != OUT_OF_TURN and offset <= start.end

    async def _give_way(self, began_s: float, history_left: int) -> None:
        """Let other tasks run. A long replay also rests, so that it does not delay the node's live messages."""
        await trio.lowlevel.checkpoint()
        if history_left > LONG_JOB_ITEMS:
            await self._context.pace.rest(began_s, _ROWS_PER_TURN)

    def _mark_last(self, last: TopicMessage, opened: Opened) -> None:
        """Ask a durable program to confirm the page's last message, or give that message a bookmark."""
        if self._progress.durable is not None:
            self._subscription.want_confirmation(last.id)
        if not self._bookmarks.marks_each and len(self._subscription):
            self._bookmarks.note(last.id, opened, last.received_at_s)
