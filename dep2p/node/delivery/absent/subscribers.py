"""Keeps one shared copy of each message for subscribers that are offline: for all of a crowd, or those long away.

A message costs the same for one as for a thousand: it is stored once and counted once, and a member's share is worked
out when it returns. Nothing is uploaded for them, and nothing is listed as lost. Invariant: a member that returns gets
each of these messages before any later one, or a gap for it.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final
from weakref import WeakValueDictionary

import trio
from msgspec import msgpack

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import matches
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.moving_receipts import CrowdReceipt
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.tracing.backlogs import Backlog
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PRECAUTION_LANE, ReaderPool, owner_named
from dep2p.protocols.delivery.late_readers import ReturnedReaders
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ORDERED_KINDS
from dep2p.protocols.delivery.readers.shared_backlog import Filters, SharedBacklog
from dep2p.types import PeerId

_NOTE: Final = "absent from "
_REVIEW_S: Final = 30.0
_LASTING_S: Final = 10 * _REVIEW_S
"""A copy with a longer time to live outlasts the next review, which stores the tallies."""
_AUDIENCES_MAX: Final = 1_024
_OWN_BACKLOG_MAX: Final = 10_000
"""Ends the copies that a device keeps for a holder, or a dead subscriber would cost a busy one a write for 30 days."""


def _ordered(listing: MemberReaders) -> set[str]:
    return {each.filter for each in listing.rows if each.kind in ORDERED_KINDS}


class AbsentReaders:
    """Counts and keeps messages for `Audience.sharing`, and hands both to a member that returns."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes, backfill: Backfill) -> None:
        self.firsts: dict[PeerId, int] = {}
        """For each absent member, the number of the first shared copy that it has not been given."""
        self.version: int = 0
        """Grows when an absence begins or ends."""
        self.shares: SharedBacklog = SharedBacklog(log.context.note)
        self._log = log
        self._context = log.context
        self._directory = known.directory
        self._lanes = lanes
        self._backfill = backfill
        self._begun: dict[int, Sequence[PeerId]] = {}
        """The lists of members whose absences have all begun, by `id`: comparing them would cost each publish more."""
        self._highest_first = 0
        self._unneeded_from: float = math.inf
        """From this number on, the lane may have copies that only members needed which are back."""
        self._receipts: WeakValueDictionary[int, CrowdReceipt] = WeakValueDictionary()
        self._given_way_until: dict[Filters | None, int] = {}
        self._has_work = Flag(trio.Event)
        backfill.on_copied.append(self._on_copied)

    @property
    def lane(self) -> PeerSender:
        """The lane of the shared copies."""
        return self._log.lane(ReaderPool.ABSENT, PRECAUTION_LANE)

    def restore(self) -> None:
        """Load the absences of the last run."""
        stored = [(first, PeerId(member)) for member, first in self._context.notes_under(_NOTE, int).items()]
        self.firsts.update((member, first) for first, member in sorted(stored))
        self._highest_first = max(self.firsts.values(), default=0)
        last = max((each.last_topic_number for each in self._log.lanes_of(ReaderPool.ABSENT)), default=0)
        self.shares.restore(self._context.notes, self.firsts, last)
        # Release 0.15.0 kept a count for each member. That stays in the gaps, and the tallies add to it.
        for member in [each for each in self.firsts if each not in self.shares]:
            self.shares.begin(member, _ordered(self._directory.get(member)))

    async def run(self) -> None:
        """Report what no backfill has delivered, and delete the copies that have no reader."""
        gaps = self._context.gaps
        while True:
            self._has_work.clear()
            self.shares.save()
            self.hand_over([each for each in self.firsts if self._directory.get(each).away_since_s is None])
            for lane in self._log.lanes_of(ReaderPool.ABSENT):
                while lane.pins:
                    await lane.came.wait()
            for member in gaps.absent_peers():
                if member not in self.firsts:
                    gaps.end_absent(member)
            for lane in self._log.lanes_of(ReaderPool.ABSENT):
                await self._log.sweep(lane, min(self.firsts.values(), default=lane.core.next_number), lambda page: page)
                first, self._unneeded_from = self._unneeded_from, math.inf
                if first < math.inf:
                    await self._log.sweep(lane, lane.core.next_number, self._unneeded, int(first) - 1)
            with trio.move_on_after(_REVIEW_S if self.firsts else math.inf):
                await self._has_work.wait()

    def _unneeded(self, page: list[Receipt]) -> list[Receipt]:
        @cache
        def needed_from(topic: str) -> float:
            return min((self.firsts[each] for each in self.shares.longest_absent(topic)), default=math.inf)

        return [each for each in page if each.number < needed_from(each.topic)]

    async def give_way(self, size_bytes: float, before_s: float) -> bool:
        """Delete about so much of the largest backlogs' copies from before a time. Returns whether any went."""
        while True:
            filters = self.shares.next_to_give_way()
            freed_bytes = await self._delete_oldest(filters, size_bytes, before_s)
            if filters is not None and (freed_bytes or before_s == math.inf):
                self.shares.gave_way(filters, freed_bytes)
            if freed_bytes or filters is None or before_s < math.inf:
                return bool(freed_bytes)

    async def _delete_oldest(self, filters: Filters | None, size_bytes: float, before_s: float) -> int:
        """Delete the oldest copies of one tally, or with None of any, and return their size."""
        lane, freed_bytes = self.lane, 0

        def is_chosen(topic: str) -> bool:
            return filters is None or self.shares.filters_of(topic) == self.shares.still_read(filters)

        after = self._given_way_until.pop(filters, 0)
        while freed_bytes < size_bytes and (page := await self._log.read_unpinned(lane, after)):
            chosen: list[Receipt] = []
            for each in page:
                if freed_bytes >= size_bytes or each.created_s >= before_s:
                    break
                after = each.number
                if is_chosen(each.topic):
                    chosen.append(each)
                    freed_bytes += each.size_bytes
            self._context.counts["messages_gave_way"] += len(chosen) - len(self._unneeded(chosen))
            self.shares.save()
            self._log.outcomes.release(lane, chosen)
            if after < page[-1].number:
                break
        if freed_bytes:
            self._given_way_until[filters] = after
        return freed_bytes

    def backlogs(self) -> Iterator[Backlog]:
        """Yield, for a trace, each member's share. Its age is that of the oldest copy, or at most its absence."""
        if not self.firsts or (oldest := self.lane.core.oldest) is None:
            return
        age_s, now_s = trio.current_time() - oldest.created_s, self._context.ages.now_s()
        for member in self.firsts:
            if (counts := self.shares.counts(member)) and (
                since_s := self._directory.get(member).away_since_s
            ) is not None:
                count, topic = min(sum(counts.values()), self.lane.backlog), next(iter(counts))
                yield Backlog("absent", self._context.realm_id, count, min(age_s, now_s - since_s), member, topic)

    # New messages

    @property
    def is_durable(self) -> bool:
        """Whether the shared copies outlast this node. If not, its stop must wait for, or report, each reader's own."""
        return self._context.journal.is_durable

    def must_share(self, long_absent: Iterable[PeerId]) -> set[PeerId]:
        """Return the members that share already, and those of ``long_absent`` that have had enough of their own."""
        backlogs = ((each, sum(lane.backlog for lane in self._log.lanes_of(each))) for each in long_absent)
        return {*self.firsts, *(member for member, count in backlogs if count >= _OWN_BACKLOG_MAX)}

    def count(self, members: Sequence[PeerId], topics: Sequence[str], size_bytes: int, ttl_s: float) -> None:
        """Count a new message on each of ``topics``, before their copies get their numbers.

        ``size_bytes`` is the size of all copies, or 0 if none is kept.
        """
        number = self.lane.core.next_number
        if number < self._highest_first:  # the numbers of a lane that was empty at a restart may begin again
            self._highest_first, self._given_way_until = number, {}
            for member in [each for each, first in self.firsts.items() if first > number]:
                self._set_first(member, number)
        if id(members) not in self._begun:
            for member in [each for each in members if each not in self.firsts]:
                self._set_first(member, number)
                self.shares.begin(member, _ordered(self._directory.get(member)))
                self._highest_first, self.version = number, self.version + 1
                self._has_work.set()
            if len(self._begun) >= _AUDIENCES_MAX:
                self._begun.clear()
            self._begun[id(members)] = members
        is_lasting = (ttl_s or self._log.policy.age_max_s) > _LASTING_S
        is_stored = is_lasting and size_bytes > 0 and self._log.bounds.has_room_for_all(size_bytes)
        for at, topic in enumerate(topics, number):
            self.shares.count(topic, size_bytes // len(topics), at if is_stored else None)

    def _set_first(self, member: PeerId, number: int) -> None:
        self.firsts[member] = number
        self._context.note(_NOTE + member, msgpack.encode(number))

    def receipt_for(self, shared: Receipt, awaited: frozenset[PeerId], *, needs_all: bool) -> Receipt:
        """Return the publisher's one receipt for the members of a crowd, which share the copy ``shared``."""
        made = self._receipts[shared.number] = self._log.moving_receipts.make_for_crowd(shared, awaited, needs_all)
        return made

    # Members that return

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """End an absence when its member is back, was seen by another, reads something else, or is gone for good."""
        if member not in self.firsts:
            return
        if new.is_gone and not new.lineage.is_replaced:  # a successor inherits only what is in the member's own lanes
            self._end(member)
            return
        # A realm's only hub moves the start of each absence when it restarts, although nobody has seen the member.
        may_have_been_seen = new.away_since_s is None or self._context.gate.topology.expects_informant()
        if (new.away_since_s != old.away_since_s and may_have_been_seen) or _ordered(new) != _ordered(old):
            self._give(member, old)

    def hand_over(self, members: Iterable[PeerId]) -> None:
        """Give their shared copies to members that are about to get a copy of their own, which must not overtake."""
        for member in [each for each in members if each in self.firsts]:
            self._give(member, self._directory.get(member))

    def _give(self, member: PeerId, listing: MemberReaders) -> None:
        first = self._end(member)
        since_s = self._context.ages.now_s() if listing.away_since_s is None else listing.away_since_s
        rows = tuple(each for each in listing.rows if each.kind in ORDERED_KINDS)
        for target, selection in self._lanes.of_rows(member, rows):
            if target.lane != CLIENT_LANE:
                self._backfill.plan(self.lane, target, ReturnedReaders(selection, since_s), first=first)

    def _end(self, member: PeerId) -> int:
        self._context.gaps.add_absent(member, self.shares.end(member))
        self._context.note(_NOTE + member, None)
        self._begun.clear()
        self._given_way_until.clear()
        self._has_work.set()
        self.version += 1
        self._unneeded_from = min(self._unneeded_from, first := self.firsts.pop(member))
        return first

    def _on_copied(self, original: Receipt, made: Receipt) -> None:
        if owner_named(original.peer) is not ReaderPool.ABSENT:
            return
        if (receipt := self._receipts.get(original.number)) is not None:
            receipt.given(made)

        def readers_of(topic: str) -> list[str]:
            rows = self._directory.get(made.peer).rows
            return [each.filter for each in rows if each.kind in ORDERED_KINDS and matches(each.filter, topic)]

        self._context.gaps.remove_absent(made.peer, made.topic, readers_of)
