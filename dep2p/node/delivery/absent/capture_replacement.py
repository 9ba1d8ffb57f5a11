"""Lets a capture move to another member without loss: its messages stay in the outbox until some capture of their topic
has them.

Invariant: every known capture has been given each waiting message that is meant for any capture of its topic. Either it
was known when the message was accepted, or it got a backfill when it became known. So a message whose capture has ended
can be deleted if and only if another capture is known.

This runs at each author, over its own outbox. Messages that the old capture had confirmed are no longer there: a new
capture gets that history only from another copy (dep2p/node/history/capture/repairing/repair.py).
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import includes
from dep2p.node.delivery.absent.backfill import Backfill, waiting_record
from dep2p.node.delivery.absent.member_replacement import HeirClaim, MemberReplacement
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.record_entry import MovedEntry
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import AWAITS_CAPTURE, AWAITS_SUCCESSOR, TTL_MAX_S
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lanes import CLIENT_LANE, CLIENT_LANES, PASSING_LANES, TOPIC_LANES, UNCAPTURED_LANE
from dep2p.protocols.delivery.late_readers import LateCaptures
from dep2p.protocols.delivery.outcome_codes import MEMBER_LEFT, MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, rows_of_topic
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.types import PeerId

_NOTE: Final = "ended captures"
_LANES: Final = (UNCAPTURED_LANE, *CLIENT_LANES, *TOPIC_LANES)
"""The lanes that may hold messages for a capture. The rejected messages come first, because they are the oldest."""


class _EndedCaptures(Struct, array_like=True):
    rows: tuple[ReaderRow, ...] = ()
    ended_s: float = 0.0
    is_gone: bool = False
    """True if the captures ended because their member has gone, and False if the member deleted them."""
    vacant: tuple[ReaderRow, ...] = ()
    """The captures of a departed member that no other has replaced yet. New messages are still kept for them."""
    handed_back_until: int = 0
    """If the member captures again: the messages of its `UNCAPTURED_LANE` below this number have been backfilled to
    it."""


def _can_replace(row: ReaderRow, kind: ReaderKind) -> bool:
    return row.kind in (ReaderKind.CAPTURE, kind)


class CaptureReplacement:
    """Hands the pending messages of deleted or departed captures over to other captures.

    ``kept_since_s`` returns the time since which every publish has a spare copy. A new capture gets those messages from
    the copies, so they are not handed over.
    """

    def __init__(
        self,
        log: MessageLog,
        known: KnownReaders,
        lanes: ReaderLanes,
        backfill: Backfill,
        member_replacement: MemberReplacement,
        kept_since_s: Callable[[], float],
    ) -> None:
        self.member_replacement = member_replacement
        self._log = log
        self._context = log.context
        self._known = known
        self._directory = known.directory
        self._lanes = lanes
        self._backfill = backfill
        self._kept_since_s = kept_since_s
        self._ended: dict[PeerId, _EndedCaptures] = {}
        self._has_work = Flag(trio.Event)

    def restore(self) -> None:
        """Load the captures that have ended."""
        self.member_replacement.restore()
        self._ended = msgpack.decode(self._context.notes.get(_NOTE, b"\x80"), type=dict[PeerId, _EndedCaptures])

    def _save(self) -> None:
        self._context.note(_NOTE, msgpack.encode(self._ended) if self._ended else None)

    def _lanes_of(self, member: PeerId) -> list[PeerSender]:
        by_number = {each.lane: each for each in self._log.lanes_of(member)}
        return [by_number[number] for number in _LANES if number in by_number and by_number[number].backlog]

    # Captures that come and go

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Handle a change of a member's readers: backfill a new capture with the messages that wait for other captures,
        and remember one that has ended."""
        replaced = self.member_replacement.on_listing(member, old, new)
        if old.captures == new.captures and not replaced:
            return
        for each in replaced:
            self._ended.setdefault(each, _EndedCaptures()).is_gone = True
        if ending := tuple(each for each in old.captures if each not in new.captures):
            earlier = self._ended.get(member, _EndedCaptures()).rows
            self._ended[member] = _EndedCaptures(
                tuple(dict.fromkeys([*earlier, *ending])),
                self._context.ages.now_s(),
                is_gone=new.is_gone,
                vacant=ending if new.is_gone else (),
            )
        if fresh := tuple(each for each in new.captures if each not in old.captures):
            self._hand_over(member, fresh)
            if member in self._ended:
                self._ended[member].is_gone = False
                self._ended[member].handed_back_until = self._log.lane(member, UNCAPTURED_LANE).core.next_number
        for ended in self._ended.values():
            ended.vacant = tuple(each for each in ended.vacant if not self._is_replaced(each))
        self._save()
        self._has_work.set()

    def _hand_over(self, member: PeerId, rows: tuple[ReaderRow, ...]) -> None:
        others = dict.fromkeys([*self._ended, *self._directory.capturing])
        sources = [lane for other in others for lane in self._lanes_of(other)]
        is_late_reader = member != self._known.own and member not in self._ended
        before_s = self._kept_since_s() if is_late_reader else math.inf
        for source in sources:
            if source.peer == member and source.lane != UNCAPTURED_LANE:
                continue
            self._plan(source, member, rows, before_s)

    def _plan(
        self, source: PeerSender, member: PeerId, rows: tuple[ReaderRow, ...], before_s: float, first: int = 0
    ) -> None:
        if source.lane in PASSING_LANES:
            return
        for target, selection in self._lanes.of_rows(member, rows):
            if source.lane == UNCAPTURED_LANE or (source.lane == CLIENT_LANE) == (target.lane == CLIENT_LANE):
                rule = LateCaptures(selection, mark_of(source.peer), before_s)
                self._backfill.plan(source, target, rule, first=first)

    def _is_replaced(self, ended: ReaderRow) -> bool:
        rows = (row for member in self._directory.capturing for row in self._directory.get(member).captures)
        return any(_can_replace(row, ended.kind) and includes(row.filter, ended.filter) for row in rows)

    def _has_other_capture(self, member: PeerId, topic: str) -> bool:
        had = rows_of_topic(self._ended.get(member, _EndedCaptures()).rows, topic)
        kind = min((each.kind for each in had), default=ReaderKind.CAPTURE)
        others = (rows for other, rows in self._directory.of_topic(topic).items() if other != member)
        return any(_can_replace(row, kind) for rows in others for row in rows)

    def is_pending(self, topic: str) -> bool:
        """Whether a new capture of the topic would get a backfill, which no message must overtake."""
        absent = [
            self._directory.get(each).captures for each in self._directory.capturing if not self._known.is_up(each)
        ]
        return any(rows_of_topic(rows, topic) for rows in (*absent, *(each.rows for each in self._ended.values())))

    def awaits_capture(self, topic: str) -> bool:
        """Whether a capture of the topic has ended, and messages for it may wait until another is created."""
        return any(
            rows_of_topic(ended.rows, topic) and not self._has_other_capture(member, topic)
            for member, ended in self._ended.items()
        )

    def vacancies(self, topic: str) -> dict[PeerId, list[ReaderRow]]:
        """Return, by departed member, the captures of a topic that no other has replaced yet.

        New messages are still kept for them, until `TTL_MAX_S` after the departure.
        """
        found: dict[PeerId, list[ReaderRow]] = {}
        for member, ended in self._ended.items():
            rows = rows_of_topic(ended.vacant, topic)
            is_recent = self._context.ages.now_s() < ended.ended_s + TTL_MAX_S
            if rows and is_recent and not self._has_other_capture(member, topic):
                found[member] = rows
        return found

    # For the log

    def keeps(self, lane: PeerSender) -> bool:
        """Whether a lane must be kept after its member has gone, since a capture or successor may need its messages."""
        has_captured = lane.peer in self._ended or lane.peer in self._directory.capturing
        has_successor = lane.peer in self._directory.members and self._known.lineage(lane.peer).is_replaced
        return lane.lane in _LANES and (has_captured or has_successor)

    def why_waiting(self, lane: PeerSender, message: Receipt) -> MessageOutcome:
        """Return whether a message without a receiver waits for a capture or a successor, as text for
        `OutboxItem.last_error`."""
        waiting = waiting_record(self._log, message)
        is_due = waiting.is_due_at_capture(mark_of(lane.peer))
        lacks_capture = is_due and not self._has_other_capture(lane.peer, message.topic)
        lacks_heir = self.member_replacement.claim(lane.peer, waiting.record) is HeirClaim.AWAITED
        return AWAITS_SUCCESSOR if lacks_heir and not lacks_capture else AWAITS_CAPTURE

    def is_orphaned(self, lane: PeerSender) -> bool:
        """Whether a lane's reader has gone, so that its messages wait for another capture or a successor."""
        is_gone = lane.peer in self._ended and self._ended[lane.peer].is_gone
        return lane.lane == UNCAPTURED_LANE or (is_gone and lane.lane in _LANES)

    def replayed(self, lane: PeerSender, first: int) -> None:
        """Backfill a lane's replayed messages, from the number ``first`` on, to the captures. Some of these may have
        been learnt while the messages counted as lost."""
        if lane.lane not in _LANES:
            return
        is_removed = self._context.gate.rights.removal(lane.peer) is not None
        if is_removed or lane.lane == UNCAPTURED_LANE:
            ended = self._ended.setdefault(lane.peer, _EndedCaptures())
            ended.is_gone |= is_removed
            if lane.lane == UNCAPTURED_LANE and lane.peer in self._directory.capturing:
                ended.handed_back_until = lane.core.next_number
            self._save()
        for member in self._directory.capturing:
            if member != lane.peer or lane.lane == UNCAPTURED_LANE:
                self._plan(lane, member, self._directory.get(member).captures, math.inf, first)
        self._has_work.set()

    def give_up(self, member: PeerId | None) -> None:
        """Stop keeping new messages for the readers of a departed member; with None, of all departed members."""
        self.member_replacement.give_up(member)
        for each, ended in self._ended.items():
            if member in (None, each):
                ended.vacant = ()
        self._save()

    def heirs(self, message: Receipt) -> list[PeerId]:
        """Return the members that may have got a message in place of its receiver: its topic's captures, and the
        receiver's successors."""
        captures = (
            each
            for each in self._directory.capturing
            if rows_of_topic(self._directory.get(each).captures, message.topic)
        )
        return [*captures, *self.member_replacement.successors_of(message.peer)]

    def take_refused(self, lane: PeerSender, message: Receipt, remove: Callable[[bool], None]) -> None:
        """Handle a message that was rejected because its receiver no longer captures the topic.

        Unless another capture is known, the message moves to `UNCAPTURED_LANE`. ``remove`` is then called with whether
        the message is safe elsewhere.
        """
        if self._has_other_capture(lane.peer, message.topic):
            lane.pins.when_free(partial(remove, True))
            return
        if lane.peer not in self._ended:
            self._ended[lane.peer] = _EndedCaptures()
            self._save()
        entry = MovedEntry(message, decode_topic_record(message.body), self._log.lane(lane.peer, UNCAPTURED_LANE))

        def on_stored() -> None:
            if entry.error is None:
                self._log.moving_receipts.handed_over(message, entry.receipts[0])
            remove(entry.error is None)

        entry.on_stored = on_stored
        self._log.appender.append_moved(entry)

    # Removing what others have taken over

    async def run(self) -> None:
        """Delete the messages that other captures or successors have taken over, until cancelled."""
        while True:
            self._has_work.clear()
            for member in list(self._ended):
                for lane in filter(self.is_orphaned, self._lanes_of(member)):
                    await self._log.sweep(lane, lane.core.next_number, partial(self._taken_over, lane))
                gets_new_messages = bool(self._ended[member].vacant) or self.member_replacement.is_open(member)
                if not (gets_new_messages or self._lanes_of(member)):
                    del self._ended[member]
                    self._save()
            await self._has_work.wait()

    def _taken_over(self, lane: PeerSender, page: list[Receipt]) -> list[Receipt]:
        """Return the messages of ``page`` that a capture or successor has been given. Fail those that only the departed
        member wanted."""
        member, found = lane.peer, list[Receipt]()
        removal, own_rows = self._context.gate.rights.removal(member), self._directory.get(member).captures
        for each in page if self.is_orphaned(lane) else ():
            waiting = waiting_record(self._log, each)
            claim = self.member_replacement.claim(member, waiting.record)
            if claim is HeirClaim.AWAITED:
                continue
            if not waiting.is_due_at_capture(mark_of(member)):
                if claim is HeirClaim.GIVEN:
                    found.append(each)
                elif removal is not None or lane.lane in CLIENT_LANES:
                    lane.drop_read(each, MessageOutcome(OutcomeCode.MEMBER_GONE, removal) if removal else MEMBER_LEFT)
            elif self._has_other_capture(member, each.topic):
                found.append(each)
            elif each.number < self._ended[member].handed_back_until and rows_of_topic(own_rows, each.topic):
                found.append(each)
        return found
