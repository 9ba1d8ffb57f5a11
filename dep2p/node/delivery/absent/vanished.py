"""Serves the subscriptions of a transient member that has vanished: it may have been killed, or only be cut off.

Such a member counts as gone, so no receipt and no publisher waits for it, and nothing is listed as lost. But what its
readers miss is counted, and at first also kept in one lane that is never sent. Invariant: a reader that returns within
`_COUNTED_S` gets each counted message, or a gap for it.
"""

from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

import trio
from msgspec import msgpack

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import matches
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import PRECAUTION_LANE, ReaderPool, owner_named
from dep2p.protocols.delivery.late_readers import LateGroup, LateReaders
from dep2p.protocols.delivery.readers.absences import OwedMessages, TransientAbsences
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ReaderRow
from dep2p.protocols.delivery.records import NO_GROUP, GapSubject, decode_topic_record
from dep2p.types import PeerId

_OWED_NOTE: Final = "vanished owed "
_KEPT_S: Final = 300.0
"""For this long an absence costs no message, unless one expires or finds no room."""
_COUNTED_S: Final = 86_400.0
_KEPT_SHARE: Final = 1 / 8
"""The part of `Limits.delivery_queue_bytes_max` that the lane may hold."""
_REVIEW_S: Final = 30.0


def _group_of(row: ReaderRow) -> bytes:
    return row.group_key if row.is_worker else NO_GROUP


class VanishedReaders:
    """Counts and keeps messages for the readers of vanished transient members, and hands both to one that returns."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes, backfill: Backfill) -> None:
        self.absences: TransientAbsences = TransientAbsences(log.context.note)
        self._log = log
        self._context = log.context
        self._known = known
        self._lanes = lanes
        self._backfill = backfill
        self._owed: dict[PeerId, list[OwedMessages]] = {}
        """For the members that have returned, what their backfill has not copied yet."""
        self._has_absences = Flag(trio.Event)
        backfill.on_copied.append(self._on_copied)

    def restore(self) -> None:
        """Load the absences of the last run."""
        self.absences.restore(self._context.notes)

    async def run(self) -> None:
        """Forget old absences, and delete the copies that no recent one needs, until cancelled."""
        # Nothing says what an interrupted backfill had copied, and a gap must never count too few.
        for member, owed in self._context.notes_under(_OWED_NOTE, list[OwedMessages]).items():
            if member not in self._owed:
                self._tell_gaps(PeerId(member), owed)
        while True:
            self._has_absences.clear()
            now_s = self._context.ages.now_s()
            for member in self.absences.before(now_s - _COUNTED_S):
                self.absences.end(member)
            for lane in self._log.lanes_of(ReaderPool.VANISHED):
                end = self.absences.first_number_since(now_s - _KEPT_S) or lane.core.next_number
                await self._log.sweep(lane, end, lambda page: page)
            if not (self.absences or any(each.backlog for each in self._log.lanes_of(ReaderPool.VANISHED))):
                await self._has_absences.wait()
            await trio.sleep(_REVIEW_S)

    # New messages

    @property
    def lane(self) -> PeerSender:
        """The lane of the spare copies."""
        return self._log.lane(ReaderPool.VANISHED, PRECAUTION_LANE)

    def keeps(self, rows: Iterable[ReaderRow]) -> bool:
        """Whether a new message for these readers gets a spare copy."""
        if not self.absences.has_any_since(rows, self._context.ages.now_s() - _KEPT_S):
            return False
        return self.lane.backlog_bytes <= self._context.limits.delivery_queue_bytes_max * _KEPT_SHARE

    def served_groups(self, topic: str, rows: Collection[ReaderRow]) -> tuple[bytes, ...]:
        """Return the keys of the vanished workers' groups that are not among ``rows``, since another has the job."""
        return tuple(each.group_key for each in self.absences.rows_of(topic) if each.is_worker and each not in rows)

    # Members

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Begin an absence when a transient member vanishes with open subscriptions, and end it when it is back."""
        if member in self.absences:
            if new.rows:
                self._welcome(member, new)
        elif new.is_gone and old.running_programs and self._known.may_return(member, old):
            self.absences.begin(member, old.running_programs, self._context.ages.now_s(), self.lane.core.next_number)
            if len(self.absences) > self._context.limits.members_per_realm_max:
                self.absences.end(self.absences.oldest())
            self._has_absences.set()

    def _welcome(self, member: PeerId, listing: MemberReaders) -> None:
        missed = [each for each in self.absences.end(member) if each.row in listing.running_programs]
        if not missed:
            return
        lane, owed = self.lane, self._owed.setdefault(member, [])
        owed += missed
        self._context.note(_OWED_NOTE + member, msgpack.encode(owed))
        if programs := [each for each in missed if not each.row.is_worker]:
            for target, selection in self._lanes.of_rows(member, tuple(each.row for each in programs)):
                self._backfill.plan(lane, target, LateReaders(selection, (), None), first=programs[0].first)
        for each in (each for each in missed if each.row.is_worker):
            target = self._lanes.job_lane(member, each.row.group_key)
            self._backfill.plan(lane, target, LateGroup(each.row), first=each.first)
            self.absences.settle_jobs(each.row, lane.core.next_number)
        self._context.start(partial(self._finish, member))

    def _on_copied(self, original: Receipt, made: Receipt) -> None:
        if owner_named(original.peer) is ReaderPool.VANISHED:
            group = decode_topic_record(made.body).group
            # Of several absences, the copy belongs to the latest that began before it.
            begun = (each for each in self._owed.get(made.peer, ()) if each.first <= original.number)
            for each in {each.row: each for each in begun}.values():
                each.count -= group == _group_of(each.row) and matches(each.row.filter, made.topic)

    async def _finish(self, member: PeerId) -> None:
        while self.lane.pins:
            await self.lane.came.wait()
        self._tell_gaps(member, self._owed.pop(member, []))

    def _tell_gaps(self, member: PeerId, owed: Iterable[OwedMessages]) -> None:
        for each in owed:
            if each.count > 0:
                self._context.gaps.add(member, GapSubject(each.topic, _group_of(each.row).hex()).key, each.count)
        self._context.note(_OWED_NOTE + member, None)
