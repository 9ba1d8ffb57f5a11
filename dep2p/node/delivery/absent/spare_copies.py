"""Keeps an offline copy of a capture from filling the outbox: its messages are dropped once other copies have them.

The offline member fetches them from those copies when it returns (docs/spec/capture.md).
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import trio

from dep2p.base.topic_patterns import matches
from dep2p.node.delivery.absent.backfill import waiting_record
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lanes import is_of_subscribers
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import PeerId

_LEFT_TO_REPAIR: Final = MessageOutcome(
    OutcomeCode.LEFT_TO_REPAIR, "it is absent, and will fetch the message from another capturing member"
)


class SpareCopies:
    """Tracks the pending messages that may be dropped, because their capture can fetch them from another copy."""

    def __init__(
        self,
        log: MessageLog,
        can_fetch: Callable[[PeerId, str, Sequence[PeerId]], bool],
        known: KnownReaders,
    ) -> None:
        self._log = log
        self._is_reachable = known.is_up
        self._own = known.own
        self._directory = known.directory
        self._failed_until: dict[PeerId, bytes] = {}
        """The highest seqno that has failed for each capturing member."""
        self._can_fetch = can_fetch
        self._spare: dict[PeerId, deque[Receipt]] = {}
        known.subscribers.append(self._on_listing)

    def _on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Drop the spare messages of a member that goes offline. On its return it would get them twice."""
        if old.away_since_s is None and new.away_since_s is not None:
            self.make_room(member, 0)

    def review(self, receipts: Sequence[Receipt], copies: int, named: Sequence[PeerId]) -> None:
        """Mark a publish as droppable (`Receipt.is_spare`) for the captures that can fetch it from another copy.

        ``receipts`` has one receipt for each receiver, of which at least ``copies`` must be acknowledged. The critical
        peers in ``named`` always get the message directly.
        """
        holders = [each.peer for each in receipts if each.state is DeliveryState.ACKNOWLEDGED]
        if holders == [self._own] and self._log.bounds.has_spare_room:
            return  # this node's own copy may drop the message before it meets another
        for each in receipts if len(holders) >= copies else ():
            if each.has_ended or each.is_spare or each.peer in named:
                continue
            if self._can_fetch(each.peer, each.topic, holders):
                each.is_spare = True
                self._spare.setdefault(each.peer, deque()).append(each)
                self.make_room(each.peer, 0)

    def make_room(self, peer: PeerId, size_bytes: int) -> None:
        """Drop the pending messages that ``peer`` can fetch from another copy of its capture, if they are in the way.

        They are dropped if ``peer`` is offline, or if its lane has no room for a new message of ``size_bytes``.
        """
        spare, log = self._spare.get(peer), self._log
        while spare and spare[0].has_ended:
            spare.popleft()
        if (
            not spare
            or not self._is_reachable(peer)
            or log.bounds.is_full(log.lane(peer, spare[-1].lane), "", size_bytes, 0.0)
        ):
            for each in self._spare.pop(peer, ()):
                if not each.has_ended:
                    log.lane(peer, each.lane).drop(each.number, _LEFT_TO_REPAIR)

    def bringing_s(self, peer: PeerId, pattern: str) -> float:
        """Return the age of the oldest message that is on its way to a member's capture; 0 if there is none."""
        lanes = [each for each in self._log.lanes_of(peer) if is_of_subscribers(each.lane)]
        firsts = [first for each in lanes if (first := each.core.oldest) is not None]
        captured = [each for each in firsts if matches(pattern, each.topic)]
        moving = [each.created_s for each in captured if each.state is not DeliveryState.DELIVERED]
        return trio.current_time() - min(moving) if moving else 0.0

    def note_failure(self, message: Receipt) -> None:
        """Mark a message that has expired for one copy of a capture as spare instead of lost, if another copy has it.

        A message that fails for all copies is never marked: at the first failure it is still pending for the others,
        and later failures see the earlier ones in `_failed_until`.
        """
        if message.head or not is_of_subscribers(message.lane) or message.peer not in self._directory.capturing:
            return
        seqno = decode_topic_record(message.body).seqno
        self._failed_until[message.peer] = max(seqno, self._failed_until.get(message.peer, b""))
        if message.state is DeliveryState.EXPIRED:
            self.has_other_copy(message)

    def has_other_copy(self, message: Receipt) -> bool:
        """Whether another copy of its capture has confirmed a message, which names no critical peers.

        The message becomes spare if its receiver can fetch it from there.
        """
        waiting = waiting_record(self._log, message)
        if waiting.record.sent_to is None or message.peer not in self._directory.capturing:
            return False
        others = (each for each in self._directory.capturing if each != message.peer)
        addressed = (each for each in others if mark_of(each) in waiting.captured_by)
        holders = [each for each in addressed if self._has_confirmed(each, waiting.record.seqno)]
        message.is_spare |= bool(holders) and self._can_fetch(message.peer, message.topic, holders)
        return bool(holders)

    def _has_confirmed(self, member: PeerId, seqno: bytes) -> bool:
        if not self._is_reachable(member) or self._failed_until.get(member, b"") >= seqno:
            return False
        return all(_is_beyond(each, seqno) for each in self._log.lanes_of(member) if is_of_subscribers(each.lane))


def _is_beyond(lane: PeerSender, seqno: bytes) -> bool:
    first = lane.core.oldest
    return not lane.tail.items if first is None else decode_topic_record(first.body).seqno > seqno
