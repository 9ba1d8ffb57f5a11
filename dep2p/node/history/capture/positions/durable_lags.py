"""How far the durable names of a capturing queue are behind, for its retention, the metrics and `dep2p check`.

The figures come from the saved positions, so they do not depend on a running program. Counting may read the log, so it
happens in the background, and less often the more there is to count.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from dep2p.base.topic_patterns import matcher
from dep2p.errors import StoreError
from dep2p.node.history.capture.envelope import captured_envelope, describe
from dep2p.node.history.capture.positions.crash_loops import RUNS_MIN, CrashLoop
from dep2p.node.history.capture.positions.durable_names import DurableNames, NameBacklog
from dep2p.protocols.queues.aging.retention import DISK, kept_bounds
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.operations.durables import DurableInfo
from dep2p.protocols.queues.queue import Queue

_PAUSE_S: Final = 5.0
_PAUSE_MAX_S: Final = 120.0
_MESSAGES_PER_S: Final = 200
_NAMES_PER_S: Final = 20
"""The pause after counting the lags grows by a second per `_MESSAGES_PER_S` messages read, and per this many names."""
_SEARCH_PAGES: Final = 16
_NEARLY: Final = 0.8
"""An unread message counts as at risk once it has reached this share of a retention limit on age, count or bytes."""

Search = Callable[[str, int], Awaitable[tuple[list[QueuedMessage], int]]]
"""Returns a page with a topic's next messages after an offset, and the offset up to which it has searched."""


class DurableLag(NamedTuple):
    """How far one durable name is behind."""

    queue: str
    info: DurableInfo
    oldest_s: float
    """The age in seconds of the durable name's oldest unread message; 0 if none was found."""
    is_at_risk: bool
    """Whether retention is about to remove the durable name's oldest unread message."""


class _Unread(NamedTuple):
    seq: int
    stored_us: int
    log_end: int
    """The log's last offset when the lag was counted. The name may have read later messages since."""


def _with_found(backlog: NameBacklog, oldest: _Unread | None, *, has_searched_all: bool) -> NameBacklog:
    """Correct a name's lag by the search for its oldest unread message."""
    info = backlog.info
    if oldest is not None:
        info = replace(info, lag=max(info.lag, 1))
    elif has_searched_all and not info.lag:
        info = replace(info, is_lag_partial=False)
    return backlog._replace(info=info)


class DurableLags:
    """Counts the lags of all durable names of one loaded queue."""

    def __init__(self, queue: Queue, names: DurableNames, search: Search, wall_us: Callable[[], int]) -> None:
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._names = names
        self._search = search
        self._wall_us = wall_us
        self._counted: list[tuple[NameBacklog, _Unread | None]] = []
        self._counted_us = 0

    async def run(self) -> None:
        """Count the lags again whenever the log or a position has changed, until cancelled."""
        counted_state: object = None
        while True:
            await trio.sleep(_PAUSE_S)
            state = self._names.state()
            if state == counted_state:
                self._counted_us = self._wall_us()
                continue
            read_before = self._names.messages_read
            with suppress(StoreError):  # the engine reports a store that fails
                await self._count()
                counted_state = state
            rest_s = (self._names.messages_read - read_before) / _MESSAGES_PER_S + len(self._counted) / _NAMES_PER_S
            await trio.sleep(min(rest_s, _PAUSE_MAX_S))

    async def _count(self) -> None:
        began_us, unread_from = self._wall_us(), self._log.visible + 1
        counted: list[tuple[NameBacklog, _Unread | None]] = []
        for backlog in await self._names.backlogs():
            oldest, unsearched = await self._oldest(backlog)
            counted.append((_with_found(backlog, oldest, has_searched_all=unsearched == 0), oldest))
            unread_from = min(unread_from, unsearched or unread_from, oldest.seq if oldest else unread_from)
        self._counted, self._counted_us = counted, began_us
        self._queue.retention.unread_from = unread_from

    async def _oldest(self, backlog: NameBacklog) -> tuple[_Unread | None, int | None]:
        """Find a name's oldest unread message, which may lie before the part of the log in which its lag was counted.

        Also return the first offset at which a search has given up; else 0 if one has reached the end of the log.
        """
        unsearched: int | None = None
        topic = backlog.info.topic or self._queue.options.capture
        is_wanted = matcher(topic)
        for start in backlog.search_after:
            after = start
            for _ in range(_SEARCH_PAGES):
                messages, after = await self._search(topic, after)
                for message in messages:
                    envelope = captured_envelope(message)
                    if envelope and is_wanted(describe(envelope)[0]):
                        return _Unread(message.seq, message.published_us, self._log.visible), unsearched
                if after >= self._log.visible:
                    return None, unsearched or 0
            unsearched = unsearched or after + 1
        return None, unsearched

    def latest(self) -> list[DurableLag]:
        """Return the lags as of the last count."""
        return [self._lag(each.info, oldest) for each, oldest in self._counted]

    def crash_loops(self) -> list[CrashLoop]:
        """Return the durable names with unread messages whose programs keep restarting without finishing any."""
        unread = [each for each, _ in self._counted if each.info.lag]
        return [
            CrashLoop(each.info.name, each.fruitless_runs, topic=each.info.topic)
            for each in unread
            if each.fruitless_runs > RUNS_MIN
        ]

    def _lag(self, info: DurableInfo, oldest: _Unread | None) -> DurableLag:
        if oldest is None:
            return DurableLag(self._queue.name, info, 0.0, is_at_risk=False)
        age_s = max(0.0, (self._counted_us - oldest.stored_us) / 1e6)
        return DurableLag(self._queue.name, info, age_s, self._is_at_risk(oldest, age_s))

    def _is_at_risk(self, oldest: _Unread, age_s: float) -> bool:
        queue, log = self._queue, self._log
        if queue.options.capture_last:  # it is meant to replace unread values
            return False
        if 0 < _NEARLY * queue.lifetime_at(oldest.seq) <= age_s:
            return True
        items_max, bytes_max = kept_bounds(queue.options, has_blocks=queue.has_blocks)
        if queue.retention.cut_by == DISK:
            items_max = log.kept.items
        size_bytes = sum(log.size_of(*each) for each in log.stored(oldest.seq, oldest.log_end))
        return log.count(oldest.seq, oldest.log_end) >= _NEARLY * items_max or size_bytes >= _NEARLY * bytes_max
