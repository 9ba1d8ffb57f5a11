"""Tells a reader when all copies of its capture were down at once, since plain publishes were lost then."""

from typing import Final

import trio

from dep2p.base.system.clocks import asleep_s
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.sources import CaptureSource, ask_all
from dep2p.protocols.capture.wire import Opened

_UNCAPTURED: Final = "all capturing members were down: what was published meanwhile is missing, unless it was reliable"


class DowntimeWatch:
    """Compares the restarts of the copies with the time at which one last answered."""

    def __init__(self, copies: ReadableCopies, progress: ReadProgress) -> None:
        self._copies = copies
        self._progress = progress
        self._unanswered: set[CaptureSource] = set()
        """The copies that have failed since the reader last opened any copy."""
        self._answered_s = trio.current_time() + asleep_s()
        """When a copy last answered, and so was still capturing, on a clock that runs while this machine sleeps."""

    def note_failure(self, source: CaptureSource) -> None:
        """Record that a copy could not be read."""
        self._unanswered.add(source)

    def note_answer(self, slept_s: float) -> None:
        """Record that a copy has answered.

        ``slept_s`` is `asleep_s` from before the request, since the answer may have waited during a sleep.
        """
        self._answered_s = trio.current_time() + slept_s

    async def check(self, source: CaptureSource, opened: Opened) -> None:
        """After a copy was opened, report a gap if all copies may have been down.

        A reader that has had only reliable messages, which their authors keep, gets no gap. Nor does a durable one that
        has had none.
        """
        marks, is_durable = self._progress.position.marks, self._progress.durable is not None
        # The mark of an author's plain publishes ends in "p"; see `stream_of`.
        reads_plain = any(each.endswith(b"p") for each in marks) or not (marks or is_durable)
        if reads_plain and await self._lacks_lasting_copy(source, opened):
            self._progress.report_gap(_UNCAPTURED)
        self._unanswered.clear()

    async def _lacks_lasting_copy(self, source: CaptureSource, opened: Opened) -> bool:
        """Return whether this copy has restarted since the reader last heard from any, and no other has run throughout.

        Failed requests do not show that: a dial to a copy that is down may succeed when it is back.
        """
        if opened.restarted_s_ago is None:  # the log's first run
            is_other_run = self._progress.position.runs.get(opened.log, opened.run) != opened.run
            return is_other_run and self._unanswered.issuperset(self._copies.listed)
        if not self._has_restarted(opened):
            return False

        async def has_restarted(other: CaptureSource) -> bool:
            return other == source or self._has_restarted(await self._copies.open(other, self._progress.position))

        # With this copy's reply among them, a dead one gets only a short timeout.
        replies, _errors = await ask_all(self._copies.listed, has_restarted)
        return all(replies.values())

    def _has_restarted(self, opened: Opened) -> bool:
        if opened.restarted_s_ago is None or self._progress.position.runs.get(opened.log) == opened.run:
            return False
        return opened.restarted_s_ago < trio.current_time() + asleep_s() - self._answered_s
