"""Follows and stores the progress of other copies' channels, so that this copy can continue them.

This is the shell of `dep2p.protocols.capture.shadows`.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec import Struct

from dep2p.errors import ProtocolError, StoreError
from dep2p.node.history.capture.channels.channel_reports import ChannelReporter
from dep2p.node.history.capture.recording.history import History
from dep2p.node.history.capture.sources import SAME_CLOCK_US, CopyClock
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.time_search import TimeSearch
from dep2p.protocols.capture.condition import ChannelTrouble
from dep2p.protocols.capture.shadows import SHADOWS_MAX, Shadow, ShadowTable, StoredShadow, are_twins, next_page
from dep2p.protocols.capture.wire import ChannelReport, ChannelReports, Compared, decode, encode
from dep2p.protocols.queues.channel_notes import SHADOW_NOTES, compared_with, log_id, note_compared, shadow_note
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.types import PeerId

_REPORT_S: Final = 5.0
_PAGES_PER_ROUND: Final = 256
"""The most pages of keys that one round of repair fetches for shadows, so that a long history does not delay new
messages."""

ListKeys = Callable[[int, int], Awaitable[tuple[dict[bytes, int], int]]]
"""Fetches the first page of a range of offsets from another copy. Returns the offsets by message key, and the page's
last offset."""


class CopyMembers(Struct, frozen=True):
    """What the shadows need to know about the members of their realm."""

    own: PeerId
    has_copy: Callable[[PeerId], bool]
    """Whether another member has a copy of the capture, even if it is down."""
    is_up: Callable[[PeerId], bool]
    is_administrator: Callable[[PeerId], bool]


class TakenReport(NamedTuple):
    """Another copy's report on a channel, whose finished offsets have yet to be mapped to this copy's offsets."""

    shadow: Shadow
    report: ChannelReport
    finished: Ranges


class ChannelShadows:
    """The shadows of one loaded capturing queue."""

    def __init__(self, engine: QueueEngine, queue: Queue, history: History, members: CopyMembers) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._copy = history.copy
        self._pace = history.pace
        self._members = members
        self._reporter = ChannelReporter(engine, queue, history.copy, members.own, history.page_bytes // 2)
        self._noticed: dict[PeerId, list[ChannelTrouble]] = {}
        """The problems found in each member's latest reports on its channels, for `dep2p check`."""
        self.table: ShadowTable = ShadowTable(self._log, self._stored(), lambda host: members.has_copy(PeerId(host)))

    def _stored(self) -> Iterator[StoredShadow]:
        for name, raw in self._queue.notes.items():
            if name.startswith(SHADOW_NOTES):
                with suppress(ProtocolError):  # the next report builds it again
                    yield decode(raw, StoredShadow)

    def save(self) -> None:
        """Update the shadows from this queue's log, drop those whose channel is now here, and add the changes to the
        next commit."""
        queue, shadows = self._queue, self.table.shadows
        if queue.is_deleted:
            return
        for key in [key for key in shadows if key[0] in queue.channels]:
            del shadows[key]
        for shadow in self.table.active():
            shadow.observe(self._log)
        notes: dict[str, bytes | None] = dict.fromkeys(name for name in queue.notes if name.startswith(SHADOW_NOTES))
        notes |= {shadow_note(*key): encode(shadow.for_storing()) for key, shadow in shadows.items()}
        for name, raw in notes.items():
            if raw != queue.notes.get(name):
                queue.set_note(name, raw)
                self._engine.changed()

    # Reports

    async def reports(self, end: int, turn: int) -> ChannelReports | None:
        """Return the progress of this copy's channels, and of shadowed channels whose copies are offline or gone.

        Return None if the store fails or is too slow, so that the other copy can still repair its messages from here.
        """
        absent = [each for each in self.table.active() if each.is_orphan or not self._reports_itself(each.terms.host)]
        with trio.move_on_after(_REPORT_S), suppress(StoreError):
            return await self._reporter.reports([each for each in absent if each.is_complete], end, turn)
        return None

    def _reports_itself(self, host: str) -> bool:
        return self._members.is_up(PeerId(host)) and self._members.has_copy(PeerId(host))

    def take(self, peer: PeerId, state: Compared) -> list[TakenReport]:
        """Create or update the shadows of the channels that ``peer`` has reported in ``state``.

        Returns the accepted reports. Pass them to `translate` once repair has fetched that member's messages.
        """
        taken = self._take(peer, state)
        if peer not in compared_with(self._queue) and not self._queue.is_deleted:
            note_compared(self._queue, peer)
            self.save()
            self._engine.changed()
        return taken

    def _take(self, peer: PeerId, state: Compared) -> list[TakenReport]:
        channels = state.channels or ChannelReports([], is_all=False)
        direct = [each.terms for each in channels.reports if each.terms.log == state.log]
        noticed = self._noticed[peer] = list[ChannelTrouble]()
        if not self._members.is_administrator(peer):  # a report makes workers skip messages
            noticed += [ChannelTrouble("untrusted", each.name, peer) for each in direct if each.record.is_named]
            return []
        for terms in direct:
            channel = self._queue.channels.get(terms.name)
            if channel is not None and are_twins(own := self._reporter.terms_of(channel), terms):
                is_stale_here = (own.record.moves, own.host) < (terms.record.moves, terms.host)
                noticed.append(ChannelTrouble("twin", terms.name, peer, own.host if is_stale_here else peer))
        self.table.review(peer, state.log, channels.reports, is_all=channels.is_all)
        taken: list[TakenReport] = []
        for report in channels.reports:
            terms, is_direct = report.terms, report.terms.log == state.log
            if terms.name in self._queue.channels or terms.log == log_id(self._queue):
                continue
            if not (is_direct or report.is_orphan) and self._reports_itself(terms.host):
                continue
            if (shadow := self.table.accept(report, is_direct=is_direct)) is not None:
                spans = sorted((low, min(high, state.end)) for low, high in report.finished)
                finished = Ranges(joined((low, high) for low, high in spans if 0 < low <= high))
                taken.append(TakenReport(shadow, report, finished))
            elif len(self.table.shadows) >= SHADOWS_MAX:
                noticed.append(ChannelTrouble("too many", terms.name, peer))
        return taken

    async def translate(self, taken: list[TakenReport], state: Compared, clock: CopyClock, list_keys: ListKeys) -> None:
        """Map the offsets that another copy reports as finished to this copy's, and mark them in the shadows. One list
        of message keys serves all channels. Raises Dep2pError."""
        await self._copy.update()
        for _ in range(_PAGES_PER_ROUND):
            wanted = next_page(span for each in taken for span in each.shadow.untranslated(state.log, each.finished))
            if wanted is None:
                break
            keys, until = await list_keys(*wanted)
            began_s = trio.current_time()
            own_seqs = await self._own_seqs(keys)
            for shadow, _report, finished in taken:
                shadow.observe(self._log)
                shadow.translate(state.log, finished, (wanted[0], until), own_seqs)
            if until < wanted[1]:
                await self._pace.rest(began_s, len(keys))
        for shadow, report, finished in taken:
            if shadow.untranslated(state.log, finished):
                continue
            if report.begin_us and not shadow.is_complete:
                first_keys, _ = await list_keys(1, state.end)
                shadow.pending.drop_up_to(await self._last_before(clock.kept_us(report.begin_us), first_keys))
            shadow.is_complete = True
            if report.terms.log == state.log:
                shadow.observe(self._log)
                shadow.lacks_oldest = bool(report.oldest_key) and not await self._own_seqs({report.oldest_key: 0})
                dead_key = report.dead_key
                shadow.lacks_dead_letters = dead_key is not None and not (
                    dead_key and await self._own_seqs({dead_key: 0})
                )
                shadow.has_removed = False
        self.save()

    async def _own_seqs(self, keys: dict[bytes, int]) -> dict[int, int]:
        copy = self._copy
        return {theirs: own for key, theirs in keys.items() if (own := await copy.paged(copy.seq_of, key))}

    async def _last_before(self, begin_us: int, first_keys: dict[bytes, int]) -> int:
        """Return the last offset of the history that predates a channel, and that the channel's own copy does not have.

        A clock may be wrong, so that history must also precede the other copy's first messages, ``first_keys``.
        """
        by_time = await TimeSearch(self._engine.inspector, self._queue).before(begin_us - SAME_CLOCK_US)
        shared = await self._own_seqs(first_keys)
        return min([by_time, *(seq - 1 for seq in shared.values())]) if shared or not first_keys else 0

    # For the operator

    def troubles(self) -> Iterator[ChannelTrouble]:
        """Yield what `dep2p check` should say about channels."""
        self._noticed = {peer: each for peer, each in self._noticed.items() if self._members.has_copy(peer)}
        for noticed in self._noticed.values():
            yield from (each for each in noticed if each.kind != "twin" or each.channel in self._queue.channels)
        yield from (ChannelTrouble("too many", name, self._members.own) for name in self._reporter.left_out[:1])
        for shadow in self.table.active():
            name, host, record = shadow.terms.name, shadow.terms.host, shadow.terms.record
            if not record.is_named and len(record.workers) <= record.has_worker(host):
                continue  # its only readers run beside it, and end with it
            is_gone, is_up = self.table.is_gone(shadow), self._members.is_up(PeerId(host))
            if is_gone and not shadow.is_complete:
                yield ChannelTrouble("incomplete", name, host)
            elif not is_gone and not is_up and shadow.pending:
                yield ChannelTrouble("down", name, host)
            if self._queue.options.capture_last:
                continue
            if shadow.lacks_oldest or (shadow.has_removed and (is_gone or not is_up)):
                yield ChannelTrouble("removed", name, host)
            if shadow.lacks_dead_letters:
                yield ChannelTrouble("dead letters", name, host)
