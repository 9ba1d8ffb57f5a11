"""Notices that a reader lacks an author's earlier message: each reliable publish names its *predecessor* by seqno."""

from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.history.capture.chain_links import previous_seqno
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.progress import REPLACED, ReadProgress
from dep2p.node.history.capture.sources import CaptureSource, Sources, find_offsets
from dep2p.protocols.capture.position import Step
from dep2p.protocols.capture.wire import Opened, Page
from dep2p.topic_types import TopicMessage


class PredecessorCheck:
    """Decides for one reader whether a message may be delivered yet, and whether a gap comes before it."""

    def __init__(self, sources: Sources, topic: str, copies: ReadableCopies, progress: ReadProgress) -> None:
        self._sources = sources
        self._topic = topic
        self._copies = copies
        self._progress = progress

    async def check(
        self, source: CaptureSource, opened: Opened, page: Page, step: Step, message: TopicMessage
    ) -> Step | None:
        """Return the message's step, after reporting any gap; or None while other copies may have its predecessor."""
        position = self._progress.position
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
        if missing and await self._is_before_start(source, step):
            missing = 0
        if missing and self._copies.must_hold(source, opened, step, message, position):
            return None
        return self._progress.after_gap(step, missing)

    async def _is_before_start(self, source: CaptureSource, step: Step) -> bool:
        """Return whether the predecessor is unread only because it was stored before the subscription's start time.

        An author's programs and its MQTT clients have separate lanes, so a log may hold the seqnos 8, 7, 9. A reader
        that starts after 8 gets 7 and 9. It seems to lack 8, but has never asked for it.
        """
        position, place = self._progress.position, step.place
        if place is None or not position.since_s or not position.chains.may_follow_unread(place):
            return False
        found = await find_offsets(self._sources, source, self._topic, place.stream, place.previous, place.previous)
        return any(offset <= position.cursors.get(step.log, 0) for offset in found.seqs)
