"""Keeps one spare copy of each message for all the subscribers that have been offline for long.

They may never return, so no receipt waits for them, nothing is uploaded for them, and nothing is listed as lost. A
message costs the same for one as for a thousand. Invariant: a member that returns gets each of these messages before
any later one, or a gap for it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import trio
from msgspec import msgpack

from dep2p.errors import StoreError
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.audience import ReaderLanes
from dep2p.node.delivery.readers.backfill import Backfill
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PRECAUTION_LANE
from dep2p.protocols.delivery.late_readers import ReturnedReaders
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ORDERED_KINDS
from dep2p.types import PeerId

ABSENT: Final = PeerId("absent")
"""A placeholder peer id for the lane of the spare copies."""
_NOTE: Final = "absent from "
_KEPT_SHARE: Final = 1 / 2
"""The lane's part of the room for optional data. Beyond that, its oldest messages go."""
_REVIEW_S: Final = 30.0


def _ordered(listing: MemberReaders) -> set[str]:
    return {each.filter for each in listing.rows if each.kind in ORDERED_KINDS}


class AbsentReaders:
    """Counts and keeps messages for `Audience.long_absent`, and hands both to a member that returns."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes, backfill: Backfill) -> None:
        self.firsts: dict[PeerId, int] = {}
        """For each absent member, the number of the first spare copy that it has not been given."""
        self._log = log
        self._context = log.context
        self._directory = known.directory
        self._lanes = lanes
        self._backfill = backfill
        self._has_work = trio.Event()
        backfill.on_copied.append(self._on_copied)

    @property
    def lane(self) -> PeerSender:
        """The lane of the spare copies."""
        return self._log.lane(ABSENT, PRECAUTION_LANE)

    def restore(self) -> None:
        """Load the absences of the last run."""
        stored = ((key, value) for key, value in self._context.notes.items() if key.startswith(_NOTE))
        self.firsts = {PeerId(key.removeprefix(_NOTE)): msgpack.decode(value, type=int) for key, value in stored}

    async def run(self) -> None:
        """Report what no backfill has delivered, and delete the copies that have no reader or no room."""
        gaps = self._context.gaps
        while True:
            self._has_work = trio.Event()
            self.hand_over([each for each in self.firsts if self._directory.get(each).away_since_s is None])
            for lane in self._log.lanes_of(ABSENT):
                while lane.pins:
                    await lane.came.wait()
            for member in gaps.absent_peers():
                if member not in self.firsts:
                    gaps.end_absent(member)
            for lane in self._log.lanes_of(ABSENT):
                await self._log.sweep(lane, min(self.firsts.values(), default=lane.core.next_number), lambda page: page)
                while self._is_too_large(lane) and (oldest := await self._oldest(lane)):
                    await self._log.sweep(lane, oldest[len(oldest) // 4].number + 1, lambda page: page)
            with trio.move_on_after(_REVIEW_S if self.firsts else float("inf")):
                await self._has_work.wait()

    async def _oldest(self, lane: PeerSender) -> list[Receipt]:
        try:
            return await lane.read(0)
        except StoreError:
            return []

    def _is_too_large(self, lane: PeerSender) -> bool:
        return lane.size_bytes + lane.tail.size_bytes > self._log.bounds.spare_bytes * _KEPT_SHARE

    def count(self, members: Sequence[PeerId], topics: Sequence[str]) -> None:
        """Count a new message on each of ``topics``, before their spare copies get their numbers."""
        lane, firsts = self.lane, self.firsts
        number = lane.core.next_number
        # The numbers of a lane that was empty at a restart may begin again.
        outdated = [] if lane.backlog else [each for each, first in firsts.items() if first > number]
        for member in [each for each in members if each not in firsts] + outdated:
            firsts[member] = number
            self._context.note(_NOTE + member, msgpack.encode(number))
            self._has_work.set()
        self._context.gaps.add_absent(members, topics)
        if self._is_too_large(lane):  # by the next review, a burst could fill the room and lose its newest messages
            self._has_work.set()

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """End an absence when its member is back, was seen by another, reads something else, or is gone for good."""
        if member not in self.firsts:
            return
        if new.is_gone:
            self._end(member)
        elif new.away_since_s != old.away_since_s or _ordered(new) != _ordered(old):
            self._give(member, old)

    def hand_over(self, members: Iterable[PeerId]) -> None:
        """Give their spare copies to members that are about to get a copy of their own, which must not overtake."""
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
        self._context.note(_NOTE + member, None)
        self._has_work.set()
        return self.firsts.pop(member)

    def _on_copied(self, original: Receipt, made: Receipt) -> None:
        if original.peer == ABSENT:
            self._context.gaps.remove_absent(made.peer, made.topic)
