"""Lets a subscription without a durable name go on where it was, as after a restart of its daemon.

The reader gives its client a `Bookmark` with the messages, and the client presents the latest one when it returns.
"""

from typing import Final

from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.sources import CaptureSource
from dep2p.protocols.capture.bookmark import Bookmark
from dep2p.protocols.capture.wire import Opened
from dep2p.topic_types import CatchUp

OVERLAP_S: Final = 5.0
"""Members store a message at slightly different times, so reading another log starts this much earlier."""

_LOST_PLACE: Final = "no reachable capturing member has the log that this reader was reading: messages may be missing"


class ReaderBookmarks:
    """Places one reader by a bookmark, and writes its further ones into the subscription."""

    def __init__(self, catch_up: CatchUp, copies: ReadableCopies, progress: ReadProgress) -> None:
        self._catch_up = catch_up
        self._copies = copies
        self._progress = progress
        self.marks_each: bool = catch_up.resume is not None and not catch_up.starts_over
        """Whether each message gets a bookmark, and not only the last one of a page."""
        self.last_until: int = 0
        """The offset of the current log up to which a reader of last values takes only the newest of each topic."""

    async def resume(self, text: str, opened: dict[CaptureSource, Opened], first_ends: dict[int, int]) -> bool:
        """Set the position from the bookmark ``text``, and return whether its exact offset could be used.

        Otherwise report a gap. If the bookmark is valid but no copy has that part of its log, resume by its time.
        A reader that was interrupted among the last values keeps their old end, which is put into ``first_ends``.
        """
        position, starts_over = self._progress.position, self._catch_up.starts_over
        if (mark := Bookmark.parse(text)) is None:
            self._progress.report_gap(_LOST_PLACE)
            return False
        end = max(mark.seq, mark.live_from - 1)
        logs = (each for each in opened.values() if each.log == mark.log)
        # A log that was restored from a backup has reused the later offsets of the bookmark's run.
        own = next((each for each in logs if end <= each.run_ends.get(mark.run, 0 if mark.run else each.end)), None)
        position.wants_last &= own is None or starts_over or bool(mark.live_from)
        if not position.wants_last:  # the other logs are entered at the bookmark's time
            since_s = max(1.0, mark.since_ms / 1_000, mark.at_ms / 1_000 - OVERLAP_S)
            position.since_s = min(since_s, position.since_s) if starts_over else since_s
            by_time, _ = await self._copies.open_each(opened, position)
            position.cursors = {each.log: each.start for each in by_time.values()}
        if own is None:
            self._progress.report_gap(_LOST_PLACE)
            return False
        position.log, position.runs[own.log] = own.log, own.run
        position.cursors[own.log] = min(mark.seq, own.start) if starts_over else mark.seq
        if position.wants_last:
            first_ends[own.log] = end
        else:  # repair may still add older messages behind the cursor
            position.since_s = max(1.0, mark.since_ms / 1_000)
        return True

    def note(self, message_id: bytes, opened: Opened, at_s: float, seq: int | None = None) -> None:
        """Note where a reader resumes after a message: at the offset ``seq``, or else at the position's."""
        if self._catch_up.resume is not None:
            position = self._progress.position
            seq = position.cursors.get(opened.log, opened.start) if seq is None else seq
            live_from, since_ms = position.wants_last * (self.last_until + 1), int(position.since_s * 1_000)
            mark = Bookmark(opened.log, opened.run, seq, live_from, since_ms, int(at_s * 1_000))
            self._progress.subscription.bookmarks[message_id] = mark.text()
