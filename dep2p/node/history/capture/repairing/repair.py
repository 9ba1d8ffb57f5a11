"""Fetches the messages and durable positions that this copy of a capture lacks from the other copies.

A round with one member compares message keys (author and seqno), asks for the offsets of the missing messages in that
member's log, and reads them in that log's order. A copy that is far behind first reads the other log sequentially,
which needs no keys. It therefore gets its history in the order of time, and not author by author.

Long copies always differ in each author's oldest and newest messages, where a comparison costs most. So after a
complete round, they ask only for the keys that the other log has gained since.
"""

import logging
import math
from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import matcher
from dep2p.errors import Dep2pError, PeerNotFoundError, ProtocolError, StoreError
from dep2p.errors.outside_text import one_line
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import exact_previous
from dep2p.node.history.capture.channels.channel_shadows import ChannelShadows
from dep2p.node.history.capture.envelope import authentic, message_in, sender_of, stream_of
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS
from dep2p.node.history.capture.recording.damage import Replacement
from dep2p.node.history.capture.recording.history import History
from dep2p.node.history.capture.recording.recorder import Recorder
from dep2p.node.history.capture.repairing.missed_by_retention import FinishedRound, MissedByRetention
from dep2p.node.history.capture.sources import (
    PATIENCE_S,
    SAME_CLOCK_US,
    CaptureSource,
    CopyClock,
    Sources,
    read_listed,
    read_page,
)
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.capture.differences import checksum
from dep2p.protocols.capture.log_index import Floors, key_of
from dep2p.protocols.capture.position import RUN_SEQNOS
from dep2p.protocols.capture.reconcile import RangeSummary, Reconciliation, bounds_of, summary
from dep2p.protocols.capture.wire import (
    KEY_BYTES,
    LISTED_MAX,
    Capture,
    Compare,
    Compared,
    FetchPositions,
    FoundSeqs,
    Locate,
    Open,
    Opened,
    Page,
    PositionNotes,
    ReadLog,
    Row,
    TimedRow,
)
from dep2p.protocols.queues.admin import CopyInfo
from dep2p.protocols.queues.range_set import Ranges, as_ranges
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.queues")

INTERVAL_S: Final = 5.0
_URGENT_INTERVAL_S: Final = 0.05
_CATCHING_UP_S: Final = 60.0
"""How often messages are compared with a copy that is itself still fetching a long backlog."""
_BREAK_S: Final = 15.0
"""A longer time between two complete rounds means that the copies were apart."""
_BACKLOG_S: Final = 2.0
"""An outbox has a backlog for this copy if its oldest message has been on its way for longer than this."""
_BROUGHT_S: Final = 1_200.0
"""How long repair waits for a backlog's next message. A megabyte needs ten minutes on half of 32 kbit/s."""
_BEFORE_STORE_S: Final = 2.0
_COMPARE_NOW_S: Final = 10.0
_REFUSED_AGAIN_S: Final = 600.0
"""Refused messages are tried again after this time: a limit or a right may have changed."""
_RETRIED_KEYS_PER_S: Final = 20_000
"""After a failed round, wait a second for this many missing messages. A copy that stays full would otherwise list its
whole backlog in each round."""
_MISSING_MAX: Final = 2_000_000
_BUCKET_SEQS: Final = 1 << 13
_ROWS_PER_STEP: Final = 128
_PAGES_PER_ROUND: Final = 256
"""The most pages of a long backlog that one round reads, so that positions and damaged messages are repaired in
between."""
_SLOW_PAGE_S: Final = 1.0
"""A copy whose pages take longer lets the other copies have a turn."""
_MENDED_BYTES: Final = 8 << 20


@dataclass(slots=True)
class _Other:
    """The state of the repair from one other copy."""

    own_end: int
    """This copy's last offset when the last complete round began. Before the first: `LogCopy.begin_aligning`."""
    left_out: int = 0
    """The last offset in the other copy whose message this copy may never have stored: see `Page.left_out`."""
    behind: int = 0
    problem: str = ""
    known_s: float = field(default_factory=trio.current_time)
    awaited_since_s: float = math.inf
    """Since when a channel has waited for the other copy in vain. It starts over whenever that is reachable with no
    failing repair, or a failing repair has stored some messages."""
    latest: tuple[Compared, CopyClock] | None = None
    """Its answer at the start of the last round."""
    aligned_s: float | None = None
    trying_since_s: float = math.inf
    is_busy: bool = False
    is_read_through: bool = False
    """Whether its long backlog is being read."""
    repeats_slowly: bool = False
    """Whether its last page of that backlog was slow, and had mostly messages that were here already."""
    finished: int = 0
    """The number of the last round that has ended."""
    turns: int = 0
    """How often the other copy was asked to report its channels."""
    run: int = 0
    covered: tuple[int, int] | None = None
    """The other copy's run and last offset, as of the last complete round."""
    covered_us: int = 0
    """When the last complete round began, in Unix microseconds."""
    retry_s: float = 0.0
    message_bytes_max: int = 0
    """This copy's size limit in the last round. After a change, refused messages are tried again at once."""
    taken: dict[bool, RangeSummary] = field(default_factory=dict[bool, RangeSummary])
    """The other copy's digests of its positions (key True) and messages (key False) when nothing was left to fetch. An
    unchanged digest saves the comparison."""
    passed: Ranges = field(default_factory=Ranges)
    """The other copy's offsets that were already read, so that refused messages are not fetched in each round."""
    expired: Floors = field(default_factory=Floors)
    wanted_since_us: int | None = None
    """Set while messages are fetched for a channel, which wants those from this Unix time on at any age."""
    differs_since_s: float = math.inf
    """When a round first found a difference, since repair last had a turn; infinite once the copies are aligned."""
    brought: tuple[int, float] = (-1, 0.0)
    """While its outbox brings a backlog: this copy's last offset, and since when that has not changed."""
    findings: int = 0
    """The value of `LogDamage.findings` when the other copy was last asked for damaged messages."""

    @property
    def is_apart(self) -> bool:
        """Whether no round has been completed lately."""
        return self.aligned_s is None or trio.current_time() > self.aligned_s + _BREAK_S


@dataclass(frozen=True, slots=True)
class RepairContext:
    """What the repairs of one realm share."""

    sources: Sources
    pubsub: PubSub
    counts: Counter[str]
    others: Callable[[Capture], list[PeerId]]
    wall_us: Callable[[], int]
    knows_members: Callable[[], bool]
    """False for a moment after the node's start, when ``others`` may be incomplete."""


class Repair:
    """Periodically compares one capturing queue with each of its other copies, and fetches what is missing."""

    def __init__(
        self,
        context: RepairContext,
        capture: Capture,
        history: History,
        recorder: Recorder,
        shadows: ChannelShadows,
        missed: MissedByRetention,
    ) -> None:
        self._missed = missed
        self._shadows = shadows
        self._context = context
        self._sources = context.sources
        self._capture = capture
        self._copy = history.copy
        self._positions = history.positions
        self._history = history
        self._recorder = recorder
        self._others: dict[PeerId, _Other] = {}
        self._round = 0
        self._wanted = Flag(trio.Event)
        self._ended = trio.lowlevel.ParkingLot()
        self._filling = trio.Lock()
        self._impatient_until_s = 0.0
        self._lacks_previous = False
        """Whether a message has come whose predecessor is missing, and that no outbox will bring."""
        self._damage = history.damage
        self._damage.is_sought = self._seek_damaged
        self._damage.has_copies = lambda: any(each.aligned_s is not None for each in self._others.values())

    def copies(self) -> tuple[CopyInfo, ...]:
        """Return, for each other copy, how many of its messages this copy lacks, and the state of the repair."""
        now = trio.current_time()
        return tuple(
            CopyInfo(
                node=peer,
                behind=other.behind,
                aligned_age_s=None if other.aligned_s is None else now - other.aligned_s,
                problem=other.problem,
            )
            for peer, other in self._others.items()
        )

    def unconfirmed(self) -> int:
        """Return how many messages no other copy has confirmed; 0 if no other copy is known."""
        return self._copy.confirmed.unconfirmed if self._context.others(self._capture) else 0

    def lagging(self) -> list[CopyInfo]:
        """Return the reachable copies that this copy has failed to catch up with for two intervals of repair."""
        since_s = trio.current_time() - 2 * INTERVAL_S
        slow = {source.peer for source, other in self._reachable() if other.trying_since_s < since_s}
        return [each for each in self.copies() if each.node in slow and (each.behind or each.problem)]

    def _reachable(self) -> list[tuple[CaptureSource, _Other]]:
        peers = self._context.others(self._capture)
        self._others = {peer: self._others.get(peer) or _Other(self._copy.begin_aligning()) for peer in peers}
        pairs = [(CaptureSource(peer, self._capture), other) for peer, other in self._others.items()]
        return [each for each in pairs if self._sources.is_connected(each[0])]

    async def run(self) -> None:
        """Run a round of repair with each reachable copy, every `INTERVAL_S` or on demand, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._wanted.clear()
                self._round += 1
                for source, other in self._reachable():
                    if not other.problem:
                        other.awaited_since_s = math.inf
                    if not other.is_busy:
                        other.is_busy = True
                        nursery.start_soon(self._try, source, other, self._round)
                self._shadows.save()
                await trio.sleep(_URGENT_INTERVAL_S)
                with trio.move_on_after(INTERVAL_S):
                    await self._wanted.wait()

    async def compare_now(self) -> None:
        """Start a round of repair with each reachable copy, and wait up to `_COMPARE_NOW_S` for the rounds to end."""
        began = self._round
        with trio.move_on_after(_COMPARE_NOW_S):
            while any(each.finished <= began for _, each in self._reachable()):
                self._wanted.set()
                await self._ended.park()

    # For channels that wait for a missing message

    def unfetched(self, seq: int) -> list[PeerId]:
        """Return the other copies that have not been fetched completely since the offset ``seq`` was stored here."""
        self._reachable()
        return [peer for peer, other in self._others.items() if other.own_end < seq]

    def may_bring_before(self, seq: int) -> bool:
        """Return whether one of the `unfetched` copies is still worth waiting for.

        The time counts from the first call, and not from the loss of that copy: this one may have been the one that was
        cut off, and meets the others a moment after their authors.
        """
        now_s, others = trio.current_time(), [self._others[peer] for peer in self.unfetched(seq)]
        for other in others:
            other.awaited_since_s = min(other.awaited_since_s, now_s)
        return any(now_s < each.awaited_since_s + PATIENCE_S for each in others) or not self._context.knows_members()

    def hurry(self, seq: int) -> None:
        """Start the next round at once, if an `unfetched` copy could take part."""
        if any(each.own_end < seq and not (each.is_busy or each.problem) for _, each in self._reachable()):
            self._wanted.set()

    async def first_stored_us(self, keys: list[bytes]) -> dict[bytes, int]:
        """Ask the other copies when they stored messages, without storing those here. The time is 0 for a message that
        none of them has. If none answers, the result is empty."""
        found: dict[bytes, int] = {}
        for source, other in self._reachable() if keys else ():
            if other.latest is None:
                continue
            state, clock = other.latest
            with suppress(Dep2pError):  # its next round shows the problem
                wanted = dict(zip(await self._locate(source, keys), keys, strict=False))
                found = dict.fromkeys(keys, 0) | found
                seqs = sorted(filter(None, wanted))
                while seqs:
                    page, count = await read_listed(self._sources, source, self._read_request(state), seqs)
                    found |= {wanted[row[0]]: clock.kept_us(row[1]) for row in page.rows if row[0] in wanted}
                    del seqs[:count]
        return found

    # Rounds

    def _read_request(self, state: Compared) -> ReadLog:
        return ReadLog(capture=self._capture, topic=self._capture.pattern, log=state.log, run=state.run, after=0)

    async def before_storing(self, message: RpcMessage) -> None:
        """If the author's previous message is missing here, wait briefly for repair to fetch it before ``message``.

        That keeps the log in the author's order. The first message of an author's run waits for a whole round: if the
        author's disk was restored, it names no message that was published after the backup.
        """
        if not self._others or self._capture.is_last_only or trio.current_time() < self._impatient_until_s:
            return
        if self._copy.is_building or self._copy.is_catching_up:
            return
        copy, previous = self._copy, (stream_of(message), exact_previous(message.headers, self._capture.pattern))
        begins_run = abs(int.from_bytes(message.seqno) - previous[1]) >= RUN_SEQNOS

        async def has_all_before() -> bool:
            return not begins_run and await copy.paged(copy.index.has, *previous)

        if await has_all_before():
            return
        began = self._round
        with trio.move_on_after(_BEFORE_STORE_S) as waiting:
            await self._copy.update()
            self._lacks_previous |= bool(previous[1]) and not await copy.paged(copy.index.has, *previous)
            while not await has_all_before() and any(each.finished <= began for _, each in self._reachable()):
                self._wanted.set()
                await self._ended.park()
        if waiting.cancelled_caught:
            self._impatient_until_s = trio.current_time() + 2 * INTERVAL_S

    async def note_gaps(self, messages: Sequence[RpcMessage]) -> None:
        """Remember the missing predecessors of new messages, while a copy that may have them is away."""
        # Just after a start, the other copies may not be known yet.
        if not self._others or any(each.is_apart or each.problem for each in self._others.values()):
            await self._missed.note_gaps(messages)

    async def _try(self, source: CaptureSource, other: _Other, number: int) -> None:
        other.trying_since_s = min(other.trying_since_s, trio.current_time())
        try:
            while not await self._align(source, other):
                pass
            other.trying_since_s = math.inf
            other.behind, other.problem = 0, ""
        except Dep2pError as error:
            if not other.problem:
                why = one_line(str(error))
                _logger.info("cannot repair the copy of %r from %s: %s", self._capture.pattern, source.peer, why)
            other.problem = one_line(str(error))
            await trio.sleep(other.behind / _RETRIED_KEYS_PER_S)
        self._copy.is_catching_up &= self._filling.locked()
        other.is_busy, other.is_read_through, other.finished = False, False, number
        self._ended.unpark_all()

    async def _compare(
        self,
        source: CaptureSource,
        ranges: list[RangeSummary],
        *,
        of_positions: bool = False,
        listed_after: int | None = None,
        listed_until: int | None = None,
        channels_turn: int | None = None,
    ) -> Compared:
        capture = self._capture
        request = Compare(
            capture=capture,
            topic=capture.pattern,
            ranges=ranges,
            of_positions=of_positions,
            listed_after=listed_after,
            listed_until=listed_until,
            channels_turn=channels_turn,
            own_run=self._copy.run if channels_turn is not None and self._copy.confirmed.unconfirmed else None,
        )
        return await self._sources.ask(source, request, Compared)

    async def _align(self, source: CaptureSource, other: _Other) -> bool:
        """Run one round of repair from another copy. Return False if more is left, so that the next round must follow
        at once."""
        await self._copy.update()
        asked_s, asked_us, own_end = trio.current_time(), self._context.wall_us(), self._copy.end
        state = await self._compare(source, [], channels_turn=other.turns)
        other.turns += 1
        self._note_confirmed(state)
        reports = self._shadows.take(source.peer, state)
        clock = CopyClock.read(asked_us, state.now_us, self._context.wall_us())
        other.latest = state, clock
        if state.run != other.run:
            other.run, other.retry_s, other.expired = state.run, 0.0, Floors()
        if other.message_bytes_max != self._recorder.message_bytes_max:
            other.message_bytes_max, other.retry_s = self._recorder.message_bytes_max, 0.0
        if trio.current_time() >= other.retry_s:
            other.retry_s, other.taken, other.passed = trio.current_time() + _REFUSED_AGAIN_S, {}, Ranges()
            other.findings = 0
        self._damage.collect()
        if other.findings < (findings := self._damage.findings):
            async with self._filling:
                for part in self._damage.parts():
                    try:
                        await self._mend(source, state, part, clock)
                    except StoreError as error:  # the loss stays reported, and must not keep new messages away
                        _logger.warning("cannot store repaired messages of %r: %s", self._capture.pattern, error)
            other.findings = findings
        if state.positions not in (other.taken.get(True), summary(self._positions.keys)):
            await self._fetch_positions(source)
            other.taken[True] = state.positions
        if state.is_catching_up and trio.current_time() < (other.aligned_s or other.known_s) + _CATCHING_UP_S:
            return True
        if state.messages not in (other.taken.get(False), summary(self._copy.index.keys)):
            if self._is_brought(other, state, asked_s):
                return True
            if await self._stand_aside(other):
                return False
            async with self._filling:  # or each member would send the same messages
                if not await self._fill(source, other, state, clock):
                    return False
        await self._review_missed(source, other, state, clock)
        await self._history.merge_jobs(state.jobs)
        other.taken[False], other.aligned_s = state.messages, trio.current_time()
        other.differs_since_s, other.brought, self._lacks_previous = math.inf, (-1, 0.0), False
        other.covered, other.covered_us = (state.run, state.end), asked_us
        self._note_coverage(source.peer, other, state, own_end)
        self._copy.note_aligned(
            *min(((each.covered_us, each.own_end) for each in self._others.values()), default=(0, 0))
        )
        if min(state.messages.count, abs(state.end - self._copy.copied_until(source.peer, state.log))) > LONG_JOB_ITEMS:
            self._copy.note_copied(source.peer, state.log, state.end)
        if reports:
            await self._shadows.translate(reports, state, clock, partial(self._list_keys, source, state))
        return True

    def _is_brought(self, other: _Other, state: Compared, asked_s: float) -> bool:
        """Whether the other member's outbox is still bringing the backlog that it had when the difference was found.

        Repair would fetch the same messages over the same link, so it waits for as long as they keep coming. It does
        not wait for later ones, or a member that always has a backlog would never pass on the messages of others.
        """
        now = trio.current_time()
        other.differs_since_s = min(other.differs_since_s, now)
        age_s = state.bringing_us / 1e6 + now - asked_s  # the reply may have waited behind that backlog
        if not state.bringing_us or age_s <= max(_BACKLOG_S, now - other.differs_since_s) or self._lacks_previous:
            return False
        if other.brought[0] != self._copy.end:
            other.brought = self._copy.end, now
        return now < other.brought[1] + _BROUGHT_S

    def _note_confirmed(self, state: Compared) -> None:
        copy = self._copy
        if state.messages == summary(copy.index.keys):
            copy.note_confirmed(0, copy.indexed)
        elif state.fetched is not None:
            copy.note_confirmed(*state.fetched)

    async def _stand_aside(self, other: _Other) -> bool:
        """Wait while another copy sends the same long backlog, and return whether it did. Two copies that took turns
        would each send all of it."""
        has_waited = False
        while other.repeats_slowly and any(each.is_read_through for each in self._others.values() if each is not other):
            other.is_read_through, has_waited = False, True
            await trio.sleep(INTERVAL_S)
        other.repeats_slowly = False
        return has_waited

    def _ends_turn(self, asked_s: float, turn_ends_s: float, *, has_backlog: bool = False) -> bool:
        """Whether a copy whose page was requested at ``asked_s`` must let another copy, or its own outbox, go first."""
        is_overdue = trio.current_time() > max(asked_s + _SLOW_PAGE_S, turn_ends_s)
        return is_overdue and (has_backlog or self._filling.statistics().tasks_waiting > 0)

    async def _fill(self, source: CaptureSource, other: _Other, state: Compared, clock: CopyClock) -> bool:
        """Fetch missing messages for one turn, and return whether that was all of them."""
        await self._copy.update()
        other.is_read_through = self._is_far_behind(source, state)
        if other.is_read_through:
            await self._read_through(source, other, state, clock)
            return False
        began_s = trio.current_time()
        buckets = await self._find(source, other, state)
        # The next turn compares again, which must stay a small part of the work.
        turn_ends_s = began_s + max(INTERVAL_S, 10 * (trio.current_time() - began_s))
        is_all = other.behind < _MISSING_MAX
        for start in sorted(buckets):
            seqs = [start + each for each in sorted(buckets.pop(start))]
            if not await self._fetch(source, other, state, seqs, clock, turn_ends_s):
                other.differs_since_s = math.inf
                return False
        return is_all

    async def _review_missed(self, source: CaptureSource, other: _Other, state: Compared, clock: CopyClock) -> None:
        async def read_after(after: int) -> Page:
            return await self._sources.ask(source, replace(self._read_request(state), after=after), Page)

        async def fetch(seqs: list[int], wanted_since_us: int | None) -> None:
            other.behind += len(seqs)
            other.wanted_since_us = wanted_since_us
            try:
                async with self._filling:
                    await self._fetch(source, other, state, seqs, clock)
            finally:
                other.wanted_since_us = None

        finished = FinishedRound(
            peer=source.peer,
            state=state,
            follows_break=other.is_apart,
            has_removed_since=self._copy.index.removals.highest > other.own_end,
            has_refused_expired=bool(other.expired.seqnos),
            has_third_copy=len(self._others) > 1,
            is_any_apart=any(each.is_apart for each in self._others.values() if each is not other),
            list_keys=partial(self._list_keys, source, state),
            read_after=read_after,
            fetch=fetch,
        )
        left_out = await self._missed.review(finished)
        other.left_out = max(other.left_out, left_out)

    def _note_coverage(self, peer: PeerId, other: _Other, state: Compared, own_end: int) -> None:
        """Record which part of the other copy's log this one contains, so that readers who switch copies can skip
        it."""
        # A removal rules out all earlier messages of its author, also any that no round has had the chance to fetch.
        may_hide_some = self._copy.index.removals.highest > other.own_end
        earlier = max(other.left_out, self._copy.left_out_until(peer, state.log))
        other.left_out = state.end if may_hide_some else min(earlier, state.end)
        self._copy.note_left_out(peer, state.log, other.left_out)
        other.own_end = own_end
        self._copy.covered = dict(each.covered for each in self._others.values() if each.covered)
        self._copy.left_out = {each.covered[0]: each.left_out for each in self._others.values() if each.covered}

    async def _list_keys(
        self, source: CaptureSource, state: Compared, low: int, high: int
    ) -> tuple[dict[bytes, int], int]:
        reply = await self._compare(source, [], listed_after=low - 1, listed_until=high)
        if reply.run != state.run or reply.listed is None:
            raise ProtocolError("the other copy has restarted during the comparison")
        return reply.listed, reply.end

    def _is_far_behind(self, source: CaptureSource, state: Compared) -> bool:
        index, copied = self._copy.index, self._copy.copied_until(source.peer, state.log)
        lacking = state.messages.count - len(index.keys)
        is_new = lacking > len(index.keys) and not index.removals.highest
        return min(lacking, state.end - copied) > LONG_JOB_ITEMS and (copied > 0 or is_new)

    async def _read_through(self, source: CaptureSource, other: _Other, state: Compared, clock: CopyClock) -> None:
        """Copy the next pages of another log without comparing keys. A later comparison finds whatever this misses."""
        capture, copy = self._capture, self._copy
        other.behind = state.messages.count - len(copy.index.keys)
        copy.is_catching_up = True
        wanted = Open(capture=capture, topic=capture.pattern, age_s=min(copy.age_max_s, 1e11) or None)
        start = (await self._sources.ask(source, wanted, Opened)).start
        after = max(start, copy.copied_until(source.peer, state.log))
        request, turn_ends_s = self._read_request(state), trio.current_time() + INTERVAL_S
        for _ in range(_PAGES_PER_ROUND):
            asked_s, stored_before = trio.current_time(), self._recorder.repaired_items
            page = await read_page(self._sources, source, replace(request, after=after))
            is_slow, ends_turn = trio.current_time() > asked_s + _SLOW_PAGE_S, self._ends_turn(asked_s, turn_ends_s)
            if page.after <= after < state.end:
                raise ProtocolError("the pages of another copy do not advance")
            await self._store(source.peer, other, self._above_floors(page.rows), clock)
            after = max(after, page.after)
            copy.note_copied(source.peer, state.log, after)
            other.behind = max(0, min(other.behind - len(page.rows), state.end - after))
            other.repeats_slowly = is_slow and 2 * (self._recorder.repaired_items - stored_before) < len(page.rows)
            if after >= state.end or ends_turn or other.repeats_slowly:
                return

    def _above_floors(self, rows: list[Row]) -> list[Row]:
        """Filter out the messages that this copy has already removed, as a comparison of keys does."""
        floors = self._copy.index.removals.floors

        def is_removed(row: Row) -> bool:
            if (message := message_in(row)) is None:
                return False
            key = key_of(stream_of(message), int.from_bytes(message.seqno))
            return floors.covers(key, key)

        return [row for row in rows if not is_removed(row)] if floors.seqnos else rows

    async def _fetch_positions(self, source: CaptureSource) -> None:
        comparison, capture = Reconciliation(self._positions.keys), self._capture
        while question := comparison.question():
            missing = comparison.take((await self._compare(source, question, of_positions=True)).parts)
            keys = list(filter(self._positions.is_later, missing))
            while keys:
                asked = keys[:LISTED_MAX]
                held = list(map(self._positions.held, asked))  # a reader may save others before the reply comes
                request = FetchPositions(
                    capture=capture, topic=capture.pattern, keys=asked, held=list(map(checksum, held))
                )
                notes = self._positions.whole_notes(await self._sources.ask(source, request, PositionNotes), held)
                await self._history.merge_positions(zip(keys, notes, strict=False))
                del keys[: max(1, len(notes))]

    async def _find(self, source: CaptureSource, other: _Other, state: Compared) -> dict[int, "array[int]"]:
        """Return the other copy's offsets of the messages that this one lacks. To save memory, they are grouped as base
        offset -> 16-bit distances from it."""

        def is_unwanted(low: bytes, high: bytes) -> bool:
            return self._copy.index.removals.floors.covers(low, high) or other.expired.covers(low, high)

        def note_missing(seqs: list[int]) -> int:
            wanted = [seq for seq in seqs if 0 < seq <= state.end and seq not in other.passed]
            for seq in wanted:
                buckets.setdefault(seq - seq % _BUCKET_SEQS, array("H")).append(seq % _BUCKET_SEQS)
            return len(wanted)

        copy, own = self._copy, self._copy.index.keys
        buckets: dict[int, array[int]] = {}
        if (gained := await self._gained(source, other, state)) is not None:
            missing = [key for key in gained if await copy.paged(own.get, key) is None]
            other.behind = note_missing([gained[key] for key in missing if not is_unwanted(key, key)])
            return buckets
        comparison, found = Reconciliation(own, is_unwanted), 0
        while found < _MISSING_MAX and (question := await copy.paged(comparison.question)):
            parts = (await self._compare(source, question)).parts
            for bound in bounds_of(parts, KEY_BYTES) if copy.is_saved else ():
                await copy.paged(own.get, bound)
            missing = await copy.paged(comparison.take, parts)
            found += note_missing(await self._locate(source, [key for key in missing if not is_unwanted(key, key)]))
            other.behind = max(other.behind, found)
        other.behind = found
        return buckets

    async def _gained(self, source: CaptureSource, other: _Other, state: Compared) -> dict[bytes, int] | None:
        """Return the offsets, by key, of the other copy's new messages since the last round; None if a full comparison
        is needed."""
        if not self._copy.is_saved or other.covered is None or False not in other.taken:
            return None
        run, end = other.covered
        reply = await self._compare(source, [], listed_after=end)
        return reply.listed if reply.run == state.run == run else None

    async def _locate(self, source: CaptureSource, keys: list[bytes]) -> list[int]:
        seqs: list[int] = []
        for at in range(0, len(keys), LISTED_MAX):
            request = Locate(capture=self._capture, topic=self._capture.pattern, keys=keys[at : at + LISTED_MAX])
            seqs += (await self._sources.ask(source, request, FoundSeqs)).seqs
        return seqs

    def _seek_damaged(self) -> bool:
        """Return whether some copy has yet to be asked for the latest damaged messages, and if so trigger a round."""
        self._reachable()
        if is_sought := any(each.findings < self._damage.findings for each in self._others.values()):
            self._wanted.set()
        return is_sought

    async def _mend(self, source: CaptureSource, state: Compared, part: range, clock: CopyClock) -> None:
        """Replace damaged messages with another copy's. They were admitted before, so their signatures are checked, but
        not their authors' rights."""
        capture, is_captured = self._capture, matcher(self._capture.pattern)
        places = await self._copy.keys_at(part)
        seqs = sorted(filter(None, await self._locate(source, list(places))))
        request = self._read_request(state)
        found: dict[int, Replacement] = {}
        while seqs:
            page, count = await read_listed(self._sources, source, request, seqs)
            del seqs[:count]
            for row, message in authentic(page.rows, self._context.pubsub.check_signature):
                if message is None or not is_captured(message.topic):
                    continue
                if seq := places.get(key_of(stream_of(message), int.from_bytes(message.seqno))):
                    found[seq] = Replacement(seq, message, clock.kept_us(row[1]))
            if found and (not seqs or sum([len(each.message.data) for each in found.values()]) > _MENDED_BYTES):
                await self._damage.mend(part, [found[seq] for seq in sorted(found)])
                self._context.counts["messages_repaired"] += len(found)
                _logger.warning("repaired %d damaged messages of %r from %s", len(found), capture.pattern, source.peer)
                found = {}

    async def _fetch(
        self,
        source: CaptureSource,
        other: _Other,
        state: Compared,
        seqs: list[int],
        clock: CopyClock,
        turn_ends_s: float = math.inf,
    ) -> bool:
        """Fetch the messages at these offsets. Return False if its turn has ended before the last one."""
        request, ends_turn = self._read_request(state), False
        while seqs and not ends_turn:
            asked_s = trio.current_time()
            page, count = await read_listed(self._sources, source, request, seqs)
            ends_turn = self._ends_turn(asked_s, turn_ends_s, has_backlog=state.bringing_us > 0)
            await self._store(source.peer, other, page.rows, clock)
            for low, high in as_ranges(seqs[:count]):
                other.passed.add_range(low, high)
            other.behind -= count
            del seqs[:count]
        return not seqs

    async def _store(self, peer: PeerId, other: _Other, rows: list[Row], clock: CopyClock) -> None:
        """Verify a fetched page in small batches, letting other tasks run in between, and then commit it as a whole."""
        accepted: list[tuple[RpcMessage, int, float | None]] = []
        for at in range(0, len(rows), _ROWS_PER_STEP):
            step, began_s = rows[at : at + _ROWS_PER_STEP], trio.current_time()
            accepted += await self._accepted(peer, other, step, clock)
            await self._give_way(other, began_s, len(step))
        began_s, stored_before = trio.current_time(), self._recorder.repaired_items
        try:
            if await self._recorder.store_repaired(accepted) < len(rows):
                other.left_out = max(other.left_out, rows[-1][0])
        finally:  # a small queue takes only a part in each round
            if self._recorder.repaired_items > stored_before:
                other.awaited_since_s = math.inf
        await self._give_way(other, began_s, len(rows))

    async def _give_way(self, other: _Other, began_s: float, items: int) -> None:
        if other.behind > _ROWS_PER_STEP:
            await trio.lowlevel.checkpoint()
        if other.behind > LONG_JOB_ITEMS:
            await self._history.pace.rest(began_s, items)

    async def _accepted(
        self, peer: PeerId, other: _Other, rows: list[Row], clock: CopyClock
    ) -> list[tuple[RpcMessage, int, float | None]]:
        """Return the fetched messages that are signed, permitted and neither expired nor removed here, each with the
        time when it was first stored, and its deadline."""
        context, is_captured = self._context, matcher(self._capture.pattern)
        checked = authentic(rows, context.pubsub.check_signature)
        signed = [(message, row) for row, message in checked if message is not None and is_captured(message.topic)]
        if not await self._sources.learn_authors([sender_of(message.author) for message, _ in signed]):
            raise PeerNotFoundError("no hub has answered about the authors of the missing messages")
        now_us, age_max_us = context.wall_us(), self._copy.age_max_s * 1e6
        has_removed = self._copy.index.removals.forgotten_us > 0
        latest_us = now_us + SAME_CLOCK_US  # or a wrong time could make a message the last value for good
        accepted: list[tuple[RpcMessage, int, float | None]] = []
        context.counts["repairs_refused"] += len(rows) - len(signed)
        for message, row in signed:
            stored_us = min(clock.kept_us(row[1]), latest_us)
            if other.wanted_since_us is not None and stored_us >= other.wanted_since_us:
                is_unwanted = 0 < self._copy.ttl_s * 1e6 < now_us - stored_us
            else:
                is_unwanted = 0 < age_max_us < now_us - stored_us or (
                    has_removed and await self._copy.paged(self._copy.may_have_removed, message, stored_us)
                )
            if is_unwanted:
                other.expired.raise_to(key_of(stream_of(message), int.from_bytes(message.seqno)))
            elif self._may_keep(message, stored_us / 1e6, peer):
                accepted.append((message, stored_us, row.late_at_s if isinstance(row, TimedRow) else None))
            else:
                context.counts["repairs_refused"] += 1
        return accepted

    def _may_keep(self, message: RpcMessage, stored_s: float, peer: PeerId) -> bool:
        """A block is only this node's, and other members read this copy too. Its own readers check the block."""
        sources = self._sources
        return sources.may_have_published(message, stored_s, peer) or sources.was_certified(message, stored_s)
