"""Keeps the messages that a node accepts while it is cut off from its realm, for readers that it does not know yet.

Known readers get such a message as usual, and a spare copy waits in a lane that is never sent. Invariant: during that
offline *period*, every known reader has been given all of the period's messages that it reads. That holds because new
messages go to exactly the known readers, and a reader gets a backfill as soon as it becomes known. So the spare copies
can be deleted once a neighbour has reported all readers.
"""

import math
from typing import Final

import trio
from msgspec import Struct, msgpack, structs

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import matches
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.discovery import ReaderDiscovery
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import LANE_SPAN, PRECAUTION_LANE, UNASKED_LANE
from dep2p.protocols.delivery.late_readers import LateGroup, LateReaders, UnnamedReaders
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.readers.absences import TransientAbsences
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ORDERED_KINDS, ReaderKind, ReaderRow, RowState, rows_of_topic
from dep2p.protocols.delivery.readers.scope import is_in_scope, widened
from dep2p.protocols.delivery.records import decode_topic_record, encode_topic_record
from dep2p.types import PeerId

_NOTE: Final = "out of touch"


class _Served(Struct, array_like=True, frozen=True):
    """The readers of one member that have already been given the messages of the offline period."""

    rows: tuple[ReaderRow, ...]
    away_since_s: float | None


class _Period(Struct):
    lane: int
    first: int
    """The number of the offline period's first spare copy in its lane."""
    whole_since_s: float
    """Every message accepted from this `AgeClock` time on has a spare copy. It is infinite once a copy is missing."""
    groups: list[bytes]
    """The keys of the groups that have been given the period's messages."""
    scope: tuple[str, ...] = ()
    served: dict[PeerId, _Served] = {}
    """By member, the readers that already have the offline period's messages, and so need no backfill.

    A member is listed only once its readers or presence change. Until then, all its current readers have the messages.
    """
    has_named: bool = False
    """Whether any spare copy lists the members that already have its message (`TopicRecord.served`).

    A copy has that list if it was replayed, or was accepted by release 0.5.0.
    """
    named_until: dict[PeerId, int] = {}
    """By member, the number below which it was backfilled with the spare copies that list their earlier receivers."""
    group_named_until: dict[bytes, int] = {}
    """By group key, the number below which the group was backfilled with the copies that list earlier receivers."""
    late_filters: set[str] = set()
    """The topics and patterns of the readers that have got a backfill."""
    owed_gaps: list[PeerId] = []
    """The members that already had unreported losses when this node was cut off.

    If such a member still seems offline when this node reconnects, it is taken to be so, and gets no backfill.
    """


def _addressed(rows: tuple[ReaderRow, ...]) -> tuple[ReaderRow, ...]:
    """Return the readers in ``rows`` that get every message of their topics, unlike workers and live views.

    Their state is set to ``OPEN``, so that comparisons ignore whether a reader is running.
    """
    kept = (each for each in rows if each.kind in ORDERED_KINDS)
    return tuple(each.in_state(RowState.OPEN) for each in kept)


class OfflinePublishes:
    """Keeps spare copies of what this node publishes while cut off, and backfills the readers that it learns later.

    The time until it has learnt all readers is an *offline period*.
    """

    def __init__(
        self,
        log: MessageLog,
        known: KnownReaders,
        discovery: ReaderDiscovery,
        lanes: ReaderLanes,
        backfill: Backfill,
        absences: TransientAbsences,
    ) -> None:
        self._absences = absences
        self._log = log
        self._context = log.context
        self._known = known
        self._discovery = discovery
        self._lanes = lanes
        self._backfill = backfill
        self._period: _Period | None = None
        self._has_work = Flag(trio.Event)

    def restore(self) -> None:
        """Resume the offline period during which the node stopped, if there is one."""
        if (stored := self._context.notes.get(_NOTE)) is not None:
            self._period = msgpack.decode(stored, type=_Period)
            return
        first = self._lane(UNASKED_LANE).core.oldest
        if (
            first is not None
            and not self._known.directory.members
            and decode_topic_record(first.body).served is not None
        ):
            self._period = _Period(UNASKED_LANE, 0, math.inf, [], (">",), has_named=True)
            self._save()

    async def run(self) -> None:
        """Delete the spare copies of finished offline periods, until cancelled."""
        for name in self._period.scope if self._period is not None else ():
            self._discovery.knows(name)
        while True:
            self.end_if_in_touch()
            self._has_work.clear()
            for number in (UNASKED_LANE, PRECAUTION_LANE):
                lane, period = self._lane(number), self._period
                end = period.first if period is not None and period.lane == number else lane.core.next_number
                await self._log.sweep(lane, end, lambda page: page)
            if self._period is None and not self._has_work.is_set():
                self._context.gaps.assign_lapsed()
            await self._has_work.wait()

    def _lane(self, number: int) -> PeerSender:
        return self._log.lane(self._known.own, number)

    def _save(self) -> None:
        self._context.note(_NOTE, None if self._period is None else msgpack.encode(self._period))

    # New messages

    @property
    def is_awaited(self) -> bool:
        """Whether receipts wait until this node has learnt its readers. A spare copy that expires before then counts as
        lost."""
        return self._discovery.is_blind if self._period is None else self._period.lane == UNASKED_LANE

    @property
    def whole_since_s(self) -> float:
        """The time since which every publish has a spare copy for new readers, on the clock for message ages.

        It is infinite outside an offline period, and once a copy is missing.
        """
        return math.inf if self._period is None else self._period.whole_since_s

    def first_seqno(self) -> bytes | None:
        """Return the seqno of the oldest spare copy, from which on a newly learnt reader gets every message.

        Returns None if no spare copy of the current offline period is in memory, or if a copy is missing.
        """
        period = self._period
        if period is None or period.whole_since_s == math.inf:
            return None
        waiting = (each for each in self._lane(period.lane).core.unsettled.values() if each.number >= period.first)
        return next((decode_topic_record(each.body).seqno for each in waiting), None)

    def lane_for(self, topic: str) -> PeerSender:
        """Return the lane for a new message's spare copy, and begin an offline period if none is open."""
        if self._period is None:
            lane = self._lane(UNASKED_LANE if self.is_awaited else PRECAUTION_LANE)
            rows = (row for each in self._known.directory.members.values() for row in each.rows)
            groups = [row.group_key for row in rows if row.is_worker]
            # Stamps are rounded, and to hand a capture a message twice is harmless.
            self._period = _Period(lane.lane, lane.core.next_number, self._context.ages.now_s() + 0.001, groups)
            self._period.owed_gaps = list(filter(self._context.gaps.has, self._known.directory.members))
        if not is_in_scope(self._period.scope, topic):
            self._period.scope = widened(self._period.scope, topic)
            self._save()
        return self._lane(self._period.lane)

    def lane_for_replay(self, topic: str) -> PeerSender:
        """Return the lane in which to replay a lost spare copy, and begin an offline period if none is open.

        Such a copy lists the members that already have its message, and only other readers get it.
        """
        self._discovery.knows(topic)
        lane = self.lane_for(topic)
        assert self._period is not None
        self._period.has_named = True
        self._save()
        self._has_work.set()
        return lane

    def note_missing(self) -> None:
        """Record that the spare copies are incomplete, because one was dropped or found no room."""
        if self._period is not None and self._period.whole_since_s < math.inf:
            self._period.whole_since_s = math.inf
            self._save()

    def lost(self, message: Receipt) -> None:
        """Count a failed or expired spare copy as a loss for the readers that are not known yet.

        The members and groups that were sent the message are written into the copy, so that a replay skips them.
        """
        record = decode_topic_record(message.body)
        if record.served is not None and record.served_groups is not None:  # it was counted before its replay
            return
        if record.served is None:
            groups = tuple(sorted(self._groups_of(message.topic).union(record.served_groups or ())))
            known = self._known.directory.of_topic(message.topic)
            record = structs.replace(record, served=tuple(dict.fromkeys([message.peer, *known])), served_groups=groups)
            message.body = encode_topic_record(record)
        self._context.gaps.add_unasked(message.topic, [PeerId(each) for each in record.served or ()])

    def _groups_of(self, topic: str) -> set[bytes]:
        directory = self._known.directory
        rows = (row for member in directory.of_topic(topic) for row in directory.get(member).rows)
        return {row.group_key for row in rows_of_topic(rows, topic) if row.is_worker}

    # New readers

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Backfill a member's newly learnt readers with the messages that this node has accepted while cut off."""
        period = self._period
        if period is None or member == self._known.own:
            return
        before, after = old.within(period.scope), new.within(period.scope)
        if not (before or after or member in period.served):
            return
        self._give_named(period, member)
        vanished = self._absences.rows_of_member(member)  # these readers have a backfill of their own
        served = period.served.get(member) or _Served(_addressed(old.rows or vanished), old.away_since_s)
        was_seen_later = new.away_since_s is None or new.away_since_s > (served.away_since_s or 0.0)
        if self._has_lapsed(served) and was_seen_later:
            self._give(period, member, _addressed(after), served)
        elif fresh := tuple(each for each in _addressed(after) if each not in served.rows):
            self._give(period, member, fresh, served)
        period.served[member] = _Served(tuple(dict.fromkeys([*served.rows, *_addressed(new.rows)])), new.away_since_s)
        for row in new.rows:
            if row.is_worker and row.group_key not in period.groups:
                period.groups.append(row.group_key)
                if row in vanished:
                    continue
                period.late_filters.add(row.filter)
                target = self._lanes.job_lane(member, row.group_key)
                self._backfill.plan(self._lane(period.lane), target, LateGroup(row), first=period.first)
        self._save()

    def _has_lapsed(self, served: _Served) -> bool:
        if served.away_since_s is None:
            return False
        return self._context.ages.now_s() - served.away_since_s >= self._context.limits.pubsub_absent_subscriber_s

    def _give_if_lapsed(self, period: _Period, member: PeerId) -> None:
        """Backfill a member that was skipped for seeming offline too long. A full member learns only gradually who is
        online, so that member may never have been away."""
        listing = self._known.directory.get(member)
        served = period.served.get(member) or _Served(_addressed(listing.rows), listing.away_since_s)
        if self._has_lapsed(served):
            self._give(period, member, _addressed(listing.within(period.scope)), served)

    def _give(self, period: _Period, member: PeerId, rows: tuple[ReaderRow, ...], served: _Served) -> None:
        period.late_filters.update(each.filter for each in rows)
        for target, selection in self._lanes.of_rows(member, rows):
            rule = LateReaders(selection, served.rows, served.away_since_s)
            self._backfill.plan(self._lane(period.lane), target, rule, first=period.first)

    def _give_named(self, period: _Period, member: PeerId) -> None:
        listed = self._known.directory.get(member).within(period.scope) if period.has_named else ()
        rows = tuple(each for each in listed if each.kind not in (ReaderKind.VIEWER, ReaderKind.NOBODY))
        if not rows or member == self._known.own:
            return
        source, first = self._lane(period.lane), period.named_until.get(member, period.first)
        period.named_until[member] = source.core.next_number
        for target, selection in self._lanes.of_rows(member, rows):
            self._backfill.plan(source, target, UnnamedReaders(selection), first=first)
        for row in (each for each in rows if each.is_worker):
            first = period.group_named_until.get(row.group_key, period.first)
            period.group_named_until[row.group_key] = source.core.next_number
            target = self._lanes.job_lane(member, row.group_key)
            self._backfill.plan(source, target, LateGroup(row, is_for_named=True), first=first)

    def end_if_in_touch(self) -> None:
        """End the offline period if this node has learnt all readers."""
        period, directory, gaps = self._period, self._known.directory, self._context.gaps
        if period is None or not self._discovery.is_complete:
            return
        self._known.review_all()
        for member in directory.within(period.scope):
            self._give_named(period, member)
            if period.lane == PRECAUTION_LANE and member not in period.owed_gaps:
                self._give_if_lapsed(period, member)
        for topic in gaps.unasked_topics():
            gaps.assign_unasked(topic, [each.peer for each in self._known.members_of(topic)])
        self._log.lost.remove([each for each in self._log.lost.all() if self._was_needless(period, each)])
        self._period = None
        self._save()
        self._has_work.set()

    def _was_needless(self, period: _Period, copy: LostMessage) -> bool:
        """Whether a lost message is only a spare copy of this offline period, and each reader of its topic got its own
        copy."""
        lane, number = divmod(copy.number, LANE_SPAN)
        if lane != period.lane or number < period.first:
            return False
        readers = set(self._known.directory.of_topic(copy.topic))
        # A replayed message may be older than readers that were known when this period began.
        if period.has_named:
            record = decode_topic_record(copy.body)
            unserved_groups = self._groups_of(copy.topic).difference(record.served_groups or ())
            if unserved_groups or readers.difference(record.served or ()):
                return False
        has_late_reader = any(matches(each, copy.topic) for each in period.late_filters)
        return bool(readers) and not has_late_reader
