"""Remembers each topic's audience until its readers change, so that a quiet topic costs no more than a busy one.

A stale audience loses messages, so three rules end an entry:

- Every event that bears on audiences changes the value of ``state``, which empties the cache.
- A member can become unreachable, or pass a limit of absence, without an event. So an entry's standings are compared
  again before it is used, at most every `_CHECK_S`. Those of a crowd that is offline are compared less often, so that
  its size does not raise the cost of a publish. It loses nothing by that, since each message is kept or counted for it.
- An audience that is in transition, such as one that waits for a successor, has no standings. It lasts `_CHECK_S`.
"""

import math
from collections.abc import Callable
from typing import Final

import trio
from msgspec import Struct

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.audience_finder import AudienceFinder, ClientPublish, FoundAudience, ProgramPublish
from dep2p.types import PeerId

_CHECK_S: Final = 0.25
_CHECK_S_PER_TALLIED: Final = 0.05
_KEPT_S: Final = 600.0
"""The cache is emptied this often, which forgets the topics that are no longer used."""
_SIZE_MAX: Final = 131_072
"""Limits the memory, in units of about 150 bytes: one for each topic, and for each member of a distinct audience."""
_AUDIENCE_SIZE: Final = 8

AnyPublish = ProgramPublish | ClientPublish


class _CachedAudience(Struct):
    """Topics with equal audiences share an entry, and so its memory and its checks."""

    found: FoundAudience
    check_at_s: float
    tallied_checked_s: float


class AudienceCache:
    """The audiences of recent publishes. Call `review` before `get`, with no ``await`` in between."""

    def __init__(self, finder: AudienceFinder, state: Callable[[], object]) -> None:
        self._finder = finder
        self._state = state
        self._last_state: object = None
        self._now_s = 0.0
        self._entries: dict[AnyPublish, _CachedAudience] = {}
        self._by_readers: dict[tuple[PeerId, ...], _CachedAudience] = {}
        self._size = 0

    def review(self) -> None:
        """Forget all audiences if any event may have changed one."""
        self._now_s = trio.current_time()
        state = self._state(), self._now_s // _KEPT_S
        if state != self._last_state or self._size >= _SIZE_MAX:
            self._last_state, self._entries, self._by_readers, self._size = state, {}, {}, 0

    def get(self, publish: AnyPublish) -> Audience | None:
        """Return the audience of a publish; None if it must be found."""
        if (entry := self._entries.get(publish)) is None:
            return None
        if self._now_s >= entry.check_at_s:
            pause_s = len(entry.found.tallied_standings) * _CHECK_S_PER_TALLIED
            if with_tallied := self._now_s >= entry.tallied_checked_s + pause_s:
                entry.tallied_checked_s = self._now_s
            if not self._finder.still_holds(entry.found, with_tallied=with_tallied):
                entry.tallied_checked_s = -math.inf  # for the other topics of this entry
                del self._entries[publish]
                return None
            entry.check_at_s = self._now_s + _CHECK_S
        return entry.found.audience

    def put(self, publish: AnyPublish, found: FoundAudience) -> Audience:
        """Remember an audience that was just found, and return it."""
        entry = self._by_readers.get(readers := tuple(found.audience.readers))
        # An entry in transition is shared only while it lasts, or each new topic would prolong it for the others.
        if entry is None or entry.found != found or (found.standings is None and self._now_s >= entry.check_at_s):
            entry = self._by_readers[readers] = _CachedAudience(found, self._now_s + _CHECK_S, self._now_s)
            self._size += _AUDIENCE_SIZE + len(found.standings or readers) + len(found.tallied_standings)
        self._entries[publish] = entry
        self._size += 1
        return entry.found.audience
