"""The copies of a capture as one reader sees them: which to read next, which fail, and which lack a message.

When a copy lacks a message, the reader holds back the next one of that author, and begins a *search*: it reads each
other copy in turn. The search ends when that copy's page has been delivered, with the message or with a gap.
"""

import logging
import math
from collections.abc import Iterable
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.seams import time
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import one_line
from dep2p.node.history.capture.chain_links import is_brought_to
from dep2p.node.history.capture.sources import PATIENCE_S, CaptureSource, Sources, ask_all
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.capture.position import Position, Step
from dep2p.protocols.capture.wire import Open, Opened
from dep2p.topic_types import CatchUp, TopicMessage
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.pubsub")

RETRY_S: Final = 0.25
"""A reader's shortest pause before it tries something again."""
_CROSSED_S: Final = 15.0
"""How long a reader waits for logs to repair each other when each lacks another message."""
_OTHER_LANE_S: Final = 1.0
"""How long a reader waits for a missing message that an author of 0.5.0 has sent, since its other lane may still bring
it."""


class _Search(Struct):
    """The search for a message that one copy lacks."""

    held_id: bytes | None
    """The message after the missing one. None before the search proper, while the author's own copy is awaited."""
    unasked: set[CaptureSource]
    since_s: float


def _was_reported_as_removed(step: Step, position: Position) -> bool:
    """Whether the messages that are missing before this one are those whose removal the reader has reported."""
    if step.place is None or not position.chains.is_cut(step.place):
        return False
    return not position.lacks(step.author, step.place.previous)


class ReadableCopies:
    """Lists the copies that can serve one subscription, in the order in which the reader tries them."""

    def __init__(self, sources: Sources, topic: str, catch_up: CatchUp) -> None:
        self._sources = sources
        self._topic = topic
        self._catch_up = catch_up
        self._prefers_last_only = catch_up.last and not catch_up.durable
        self.listed: list[CaptureSource] = []
        """The first is being read, or is read next. The list changes in place, since other tasks hold it."""
        self._failing_since: dict[CaptureSource, float] = {}
        self._searches: dict[CaptureSource, _Search] = {}
        self._filled_at_s = -math.inf
        """When the reader last fetched a late message ahead of its cursor."""

    def review(self) -> bool:
        """Update the list from the members' announcements, and return whether it has a copy.

        A queue of last values is used only if no queue keeps all messages, or for `last` without a durable name.
        """
        found = self._sources.covering(self._topic)
        if not self._prefers_last_only:
            found = [each for each in found if not each.capture.is_last_only] or found
        self.listed[:] = dict.fromkeys([*(each for each in self.listed if each in found), *found])
        self._searches = {source: each for source, each in self._searches.items() if source in found}
        return bool(found)

    async def open(self, source: CaptureSource, position: Position) -> Opened:
        """Ask a copy for the state of its log, and where ``position`` starts in it. Raises Dep2pError."""
        request = Open(
            capture=source.capture,
            topic=self._topic,
            age_s=max(0.0, time.time() - position.since_s) if position.since_s else None,
            durable=self._catch_up.durable,
            token=self._catch_up.token,
            runs=position.runs,
        )
        return await self._sources.ask(source, request, Opened)

    async def open_each(
        self, copies: Iterable[CaptureSource], position: Position
    ) -> tuple[dict[CaptureSource, Opened], list[Dep2pError]]:
        """Open several copies concurrently, and return the replies and the errors."""
        return await ask_all(list(copies), lambda source: self.open(source, position))

    # The order

    def rank(self, opened: dict[CaptureSource, Opened], known_log: int, own: PeerId) -> None:
        """Put the best copy to begin with first. ``known_log`` is the log that the position has read last."""

        def merits(source: CaptureSource) -> tuple[bool, bool, bool, int, int, bool]:
            reply = opened.get(source)
            is_known = reply is not None and reply.log == known_log
            is_preferred = source.capture.is_last_only == self._prefers_last_only
            history_minutes = 0 if reply is None else int(min(reply.oldest_age_s, 1e11) // 60)
            # The end of a copy that is behind, such as that of a laptop that has just woken, is not the history's end.
            stored = reply.end - reply.start if reply is not None and self._catch_up.reports_caught_up else 0
            return reply is not None, is_known, is_preferred, history_minutes, stored, source.peer == own

        self.listed.sort(key=merits, reverse=True)

    def move_on_from(self, source: CaptureSource) -> None:
        """Put the copy that was just read last, unless another is first already."""
        if self.listed[:1] == [source]:
            self.listed.append(self.listed.pop(0))

    def prefer_other(self, source: CaptureSource) -> bool:
        """Make another connected copy the next one to read, and return whether that was done.

        An idle durable subscription thus finds messages that only that copy has. Copies that repair each other need no
        switch.
        """
        self.review()
        connected = list(filter(self._sources.is_connected, self.listed[1:]))
        repairing = set(self._sources.repairing(source.capture))
        if all(each.peer in repairing and each.capture == source.capture for each in (source, *connected)):
            return False
        other = next(iter(connected), None)
        if other is not None:
            at = self.listed.index(other)
            self.listed[:] = [*self.listed[at:], *self.listed[:at]]
        return other is not None

    # Failures

    def note_failure(self, source: CaptureSource, error: Dep2pError) -> None:
        """Record that a copy could not be read. Only the first of consecutive failures is logged."""
        self._searches.pop(source, None)
        if source not in self._failing_since:
            self._failing_since[source] = trio.current_time()
            _logger.info("cannot read %r from %s: %s", self._topic, source.peer, one_line(str(error)))

    def note_page(self, source: CaptureSource) -> None:
        """Record that a copy has served a page."""
        self._failing_since.pop(source, None)

    @property
    def are_all_failing(self) -> bool:
        return self._failing_since.keys() >= set(self.listed)

    @property
    def is_any_failing(self) -> bool:
        return not self._failing_since.keys().isdisjoint(self.listed)

    # Searches

    @property
    def is_searching(self) -> bool:
        return bool(self._searches)

    def must_hold(
        self, source: CaptureSource, opened: Opened, step: Step, message: TopicMessage, position: Position
    ) -> bool:
        """Return whether to hold ``message`` back, because the missing one before it may still be found.

        This begins the search, if ``source`` has none for this message. After False, the caller reports the gap.
        """
        if _was_reported_as_removed(step, position):
            return False
        now = trio.current_time()
        search = self._searches.get(source) or _Search(None, set(), now)
        if search.held_id != message.id:
            self.review()  # a copy may have appeared while the reader was following this one
            if now - search.since_s < PATIENCE_S and self._awaits_authors_copy(opened, message):
                self._searches[source] = _Search(None, set(), search.since_s)
                return True
            others = {each for each in self.listed if each != source and not each.capture.is_last_only}
            search = self._searches[source] = _Search(message.id, others, now)
        if self._has_copy_to_ask(search, now):
            return True
        if step.place is None and self._awaits_other_lane(search, opened, message, now):
            return True
        has_read_author = step.author in position.marks
        return has_read_author and self._awaits_repair(search, now)

    def _has_copy_to_ask(self, search: _Search, now: float) -> bool:
        """Whether a copy has not been asked yet. One that has failed for `PATIENCE_S` no longer counts."""
        unasked = (each for each in search.unasked if each in self.listed)
        return any(now - self._failing_since.get(each, now) < PATIENCE_S for each in unasked)

    def _awaits_other_lane(self, search: _Search, opened: Opened, message: TopicMessage, now: float) -> bool:
        """Whether an unnumbered message, from an author of 0.5.0, may have overtaken one that is about to arrive."""
        is_fresh = opened.now_us / 1e6 - message.received_at_s < _OTHER_LANE_S
        has_just_missed = is_fresh and now - search.since_s < _OTHER_LANE_S
        return has_just_missed or now - self._filled_at_s < _OTHER_LANE_S

    def _awaits_repair(self, search: _Search, now: float) -> bool:
        """Whether another copy is held at another message. Each may then have what the other lacks, until repair."""
        is_crossed = any(each.held_id != search.held_id for each in self._searches.values())
        return is_crossed and now - search.since_s < _CROSSED_S

    def _awaits_authors_copy(self, opened: Opened, message: TopicMessage) -> bool:
        """Return whether a new message says that its author has a copy, whose announcement has yet to arrive."""
        author = message.sender
        if author is None or any(each.peer == author for each in self.listed):
            return False
        is_new = opened.now_us / 1e6 - message.received_at_s < PATIENCE_S
        return is_new and is_brought_to(message.headers, mark_of(author))

    def note_filled(self) -> None:
        """Record that a late message was found further ahead in a log, so that more may follow."""
        self._filled_at_s = trio.current_time()

    def note_asked(self, source: CaptureSource) -> None:
        """Record that a copy has given all that it can to the searches."""
        for search in self._searches.values():
            search.unasked.discard(source)

    def end_search(self, source: CaptureSource) -> None:
        """Record that a copy's page was delivered whole."""
        self._searches.pop(source, None)

    def search_pause_s(self) -> float:
        """Return the pause before the next copy is asked. It grows, because each attempt reads and checks a page."""
        waited_s = min((trio.current_time() - each.since_s for each in self._searches.values()), default=0.0)
        return min(RETRY_S / 5 + waited_s / 4, RETRY_S * 4)
