"""Puts the messages of a page into a subscription, in the order of their authors.

A page has one of two outcomes. It is *complete* if each row was delivered, or passed as a repeat or with a gap. It is
*held* if delivery has stopped at a row, because an earlier message may be at another copy, or because a leaf does not
know the author's rights yet. The position is then just before that row, so the page can be read again.

A log can have an author's message 8 before its 7, if repair has brought 7 later. The page then lists 8 as an
*overtaker*, and 7 is fetched from further ahead and delivered first. It comes `OUT_OF_TURN`, which moves no cursor.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from operator import itemgetter
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import (
    Dep2pError,
)
from dep2p.gossipsub.headers import OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import continuing, previous_seqno
from dep2p.node.history.capture.envelope import authentic, sender_of
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS
from dep2p.node.history.capture.reading.bookmarks import ReaderBookmarks
from dep2p.node.history.capture.reading.context import ReaderContext
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.reading.read_ahead import ReadAhead
from dep2p.node.history.capture.reading.row_checks import RowChecks
from dep2p.node.history.capture.reading.runs import CheckedRows, RunFilter, messages_of, take_run, without_own_headers
from dep2p.node.history.capture.sources import (
    CaptureSource,
    read_page,
)
from dep2p.protocols.capture.position import OUT_OF_TURN, Step, StepRun
from dep2p.protocols.capture.wire import (
    Capture,
    FindOvertaken,
    FoundSeqs,
    Opened,
    Page,
    Place,
    ReadLog,
    Row,
)
from dep2p.topic_types import TopicMessage

_offset_of: Final = itemgetter(0)
"""Returns the offset of a `Row` or a `Place`."""
_ROWS_PER_STEP: Final = 128
"""How many signatures are checked before other tasks get a turn."""

REPLACED: Final = (
    "the capturing queue keeps only last values, and has removed older ones that this subscription may not have read; "
    "a queue without --last-only keeps every message"
)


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
        self._topic = topic
        self._copies = copies
        self._progress = progress
        self._subscription = progress.subscription
        self._bookmarks = bookmarks
        self._timed_starts = timed_starts
        self.checks: RowChecks = RowChecks(context, topic, progress)
        self._searched_until: dict[tuple[int, bytes], int] = {}
        """By log and author: the seqno up to which the reader has searched for late messages."""

    async def deliver_and_fetch(
        self, source: CaptureSource, opened: Opened, page: Page, request: ReadLog
    ) -> tuple[bool, Page | None]:
        """Deliver a page while fetching the next. Return whether it is complete, and the next page if it has come."""
        if page.overtakers:
            return await self._deliver_in_order(source, opened, page, request), None
        if page.is_end or len(page.rows) < _ROWS_PER_STEP or page.after == request.last_until:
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

    async def _deliver_in_order(self, source: CaptureSource, opened: Opened, page: Page, request: ReadLog) -> bool:
        """Deliver a page in its authors' order, with late messages from further ahead. Returns as `_deliver`."""
        ahead, start = ReadAhead(self._context.sources, source, request, page), 0
        for place in page.overtakers:
            end = bisect_left(page.rows, _offset_of(place), start, key=_offset_of)
            if not await self._deliver(source, opened, replace(page, rows=page.rows[start:end])):
                return False
            if not await self._deliver_overtaken(source, opened, place, ahead):
                return False
            start = end
        return await self._deliver(source, opened, replace(page, rows=page.rows[start:]))

    async def _deliver_overtaken(self, source: CaptureSource, opened: Opened, by: Place, ahead: ReadAhead) -> bool:
        """Deliver the messages that the one at ``by`` has overtaken in the log. Returns False if one is held."""
        _, author, seqno = by
        if (end := ahead.unplanned_end(author)) is not None:  # its first overtaker here: choose the seqnos to seek
            searched_until = self._searched_until.get((opened.log, author), 0)
            ahead.plan(author, self._progress.position.unread_before(opened.log, author, end, searched_until))
        while rows := await ahead.next_before(by):
            await self._progress.wait_for_room()
            out_of_turn = Page([(OUT_OF_TURN, *row[1:]) for row in rows], 0, repaired=[OUT_OF_TURN])
            if not await self._deliver(source, opened, out_of_turn):
                return False
            self._copies.note_filled()
        if mark := self._progress.position.marks.get(author):
            highest_read, *_ = mark  # what lies above it may still be on its way
            self._searched_until[opened.log, author] = min(highest_read, seqno - 1)
        return True

    async def _deliver(self, source: CaptureSource, opened: Opened, page: Page) -> bool:
        """Check a page's messages, put them into the subscription, and return whether the page is complete."""
        await trio.lowlevel.checkpoint_if_cancelled()  # the name may have been taken just as the page arrived
        pubsub, repaired, began_s = self._context.pubsub, set(page.repaired), trio.current_time()
        last: TopicMessage | None = None
        try:
            for start in range(0, len(page.rows), _ROWS_PER_STEP):
                rows = page.rows[start : start + _ROWS_PER_STEP]
                if len(rows) == _ROWS_PER_STEP:
                    await self._give_way(began_s, opened.end - _offset_of(rows[0]))
                    began_s = trio.current_time()
                if pubsub.hubs.is_leaf and not await self.checks.learn_authors(rows):
                    return False
                unread: CheckedRows = deque(self._context.verified.of(rows) or authentic(rows, pubsub.check_signature))
                while unread:
                    row, signed = unread.popleft()
                    checked = self.checks.checked(source, opened.log, row, signed, _offset_of(row) in repaired)
                    if checked is None or signed is None:
                        continue
                    if (step := await self._after_predecessor(source, opened, page, checked)) is None:
                        return False
                    if await self._put(opened, row, step, message := checked[1]):
                        batch = self._deliver_run(source, opened, signed, step, unread) if unread else []
                        last = batch[-1] if batch else message
            return True
        finally:
            if last is not None:
                self._end_page(last, opened)

    async def _put(self, opened: Opened, row: Row, step: Step, message: TopicMessage) -> bool:
        """Move the position past a checked message, and return whether the subscription got that message."""
        progress, is_validated = self._progress, message.topic in self._context.pubsub.validators.by_topic
        if self._is_too_old(opened.log, row) or (is_validated and not await self.checks.passes_validators(message)):
            progress.take(step)
            return False
        durable = progress.durable
        # Under ``order_by``, a message waits behind a failed one of its key.
        must_wait = (
            durable is not None and self._has_held_keys() and durable.joins_line(step, message.id, message.topic)
        )
        progress.take(step, message)
        if must_wait:
            return False
        self._subscription.put(message)
        if self._bookmarks.marks_each:
            self._bookmarks.note(message.id, opened, message.received_at_s)
        return True

    def _has_held_keys(self) -> bool:
        return self._progress.durable is not None and self._progress.durable.set_aside.has_ordered_lines

    async def _after_predecessor(
        self, source: CaptureSource, opened: Opened, page: Page, checked: tuple[Step, TopicMessage]
    ) -> Step | None:
        """Check that the reader has had the previous message of this author, and report a gap if that is lost.

        Returns the message's position update, or None to hold the page while the other message is sought.
        """
        (step, message), position = checked, self._progress.position
        if not message.headers.own:  # a plain publish names no predecessor
            return step
        if source.capture.is_last_only:
            # `Page.lacks_replaced` cannot cover an earlier value that has never reached this copy.
            if not page.lacks_replaced and position.lacks(step.author, previous_seqno(message.headers, self._topic)):
                self._progress.report_gap(REPLACED)
            return step
        if OwnHeader.CAPTURED_BY not in message.headers.own or position.wants_last:
            return step
        previous = previous_seqno(message.headers, self._topic)
        missing = position.missing_before(step, previous, is_log_whole=opened.is_whole)
        if missing and await self._follows_older_history(source, step):
            missing = 0
        if missing and self._copies.must_hold(source, opened, step, message, position):
            return None
        return self._progress.after_gap(step, missing)

    async def _follows_older_history(self, source: CaptureSource, step: Step) -> bool:
        """Return whether the message that seems to be missing was stored before the subscription's start.

        A start by time can fall between two messages that have passed each other in their author's two lanes. The
        reader then has a lower seqno of that author, and lacks a higher one that it never asked for.
        """
        position, place = self._progress.position, step.place
        if place is None or not position.since_s or not position.chains.may_follow_unread(place):
            return False
        by = (0, place.stream, place.previous + 1)  # the place of an imagined overtaker at the log's start
        question = FindOvertaken(capture=source.capture, topic=self._topic, by=by, start=place.previous)
        found = await self._context.sources.ask(source, question, FoundSeqs)
        return any(seq <= position.cursors.get(step.log, 0) for seq in found.seqs)

    async def _give_way(self, began_s: float, history_left: int) -> None:
        """Let other tasks run. A long replay also rests, so that it does not delay the node's live messages."""
        await trio.lowlevel.checkpoint()
        if history_left > LONG_JOB_ITEMS:
            await self._context.pace.rest(began_s, _ROWS_PER_STEP)

    def _is_too_old(self, log: int, row: Row) -> bool:
        """Return whether a message is older than the start time, although it is stored after the starting offset. A
        live message never is."""
        start = self._timed_starts.get(log)
        offset, stored_us, _, _ = row
        return start is not None and stored_us < start.since_us and OUT_OF_TURN < offset <= start.end

    def _end_page(self, last: TopicMessage, opened: Opened) -> None:
        """Ask a durable program to confirm the page's last message, or give that message a bookmark."""
        if self._progress.durable is not None:
            self._subscription.want_confirmation(last.id)
        if not self._bookmarks.marks_each and len(self._subscription):
            self._bookmarks.note(last.id, opened, last.received_at_s)

    # The fast path: one author's consecutive messages need no checks for repeats and gaps. runs.py calls them a run.

    def _deliver_run(
        self, source: CaptureSource, opened: Opened, before: RpcMessage, step: Step, unread: CheckedRows
    ) -> list[TopicMessage]:
        """Deliver, as one batch, the leading messages of ``unread`` that have the same author as ``before``.

        ``before`` was just delivered, with the position update ``step``. Returns the batch, which is empty if the next
        message needs checks of its own.
        """
        _, following = unread[0]
        if following is None or following.author != before.author:
            return []
        if self._context.pubsub.validators.by_topic or self._has_held_keys():  # these need each message alone
            return []
        candidates = self._run_candidates(source.capture, before, step, messages_of(unread))
        if candidates is None or (rights := self._context.gate.rights.of(sender_of(before.author))) is None:
            return []
        start = self._timed_starts.get(step.log)
        accepted = RunFilter(self._topic, self.checks.is_wanted, rights, 0 if start is None else start.since_us)
        run = take_run(before, candidates, unread, accepted, source.peer)
        if not run.messages:
            return []
        if self._progress.position.wants_last:
            self._progress.take(Step(step.log, run.seqs[-1], step.author, run.seqnos[-1]))
        else:
            self._progress.take_run(StepRun(step, run.seqs, run.seqnos), run.messages)
        for seq, each in zip(run.seqs, run.messages, strict=True) if self._bookmarks.marks_each else ():
            self._bookmarks.note(each.id, opened, each.received_at_s, seq)
        self._subscription.put_run(run.messages, run.size_bytes)
        return run.messages

    def _run_candidates(
        self, capture: Capture, before: RpcMessage, step: Step, following: Iterator[RpcMessage]
    ) -> Iterator[RpcMessage] | None:
        """Return the leading messages of ``following`` that may be delivered as one batch; None if batching is ruled
        out. They are last values without dep2p's own headers, or continue the chain of ``before``."""
        position = self._progress.position
        if position.wants_last:
            is_ordinary = self._progress.durable is None and not before.headers.own_keys
            return without_own_headers(following) if is_ordinary and position.can_skip_after(step) else None
        if step.place is None or capture.is_last_only or self._topic != capture.pattern:
            return None
        if has_wildcard(self._topic) and position.may_run_after(step):
            return continuing(step.place, self._topic, following)
        return None
