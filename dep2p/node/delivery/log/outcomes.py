"""Decides what the end of a message means, and deletes the message from the store.

A message leaves its lane in one of these ways:

| End | When | Who learns of it |
|---|---|---|
| acknowledged | the reader has it | its receipt |
| released | other lanes have copies of it, or nobody needs it | its receipt, which follows those copies |
| rejected by a former capture | the member no longer captures its topic | nobody yet: it waits for another capture |
| harmless failure | it was a spare copy, best-effort, or can come another way | a counter, and a sleeper by a gap |
| lost | any other failure or expiry | its receipt, the operator and its reader: see `LossRecorder` |

Invariant: a lane reports a failed message as settled only once its deletion is committed. Otherwise a restart would
resend a message whose number the receiver has already been told to skip.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import structs

from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.log.losses import LossRecorder
from dep2p.node.delivery.log.moving_receipts import MovingReceipts
from dep2p.node.delivery.log.topic_side import TopicSide
from dep2p.node.delivery.receipts import EXPENDABLE, FOR_SLEEPER, Receipt, Statuses, is_left_to_other_readers
from dep2p.node.delivery.sending.late_acknowledgements import UnconfirmedLosses
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import (
    ALL_JOB_LANES,
    JOB_LANES,
    MAIN_LANE,
    PARCEL_LANES,
    UNASKED_LANE,
    UNAWAITED_LANES,
    UNLISTED_LANES,
    ReaderPool,
    has_link,
    owner_named,
)
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.outcome_codes import NO_OUTCOME, MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.states import ENDS, DeliveryState
lazy from dep2p.node.delivery.trace_events import trace_hold, trace_pooled

DROPPED: Final = MessageOutcome(OutcomeCode.DROPPED, "dropped by request")
_PASSED_ON: Final = MessageOutcome(OutcomeCode.PASSED_ON, "another member has taken it over")
_MISSED_BY_SLEEPER: Final = "messages_left_to_gap"
_COUNTED: Final = {state: f"messages_{state}" for state in ENDS}


class LogOutcomes:
    """Receives each change of a message's state from its lane."""

    def __init__(
        self,
        context: DeliveryContext,
        topics: Callable[[], TopicSide],
        losses: LossRecorder,
        unconfirmed: UnconfirmedLosses,
        moving_receipts: MovingReceipts,
    ) -> None:
        self.watchers: dict[Statuses, None] = {}
        self._context = context
        self._topics = topics
        self._losses = losses
        self._unconfirmed = unconfirmed
        self._moving_receipts = moving_receipts
        self._journal = context.journal
        self._counts = context.counts
        self._is_durable = context.journal.is_durable

    def created(self, receipt: Receipt) -> None:
        """Count a newly accepted message, and report it to the watchers of state changes."""
        is_listed = receipt.lane not in UNLISTED_LANES
        self._counts["messages_accepted"] += is_listed
        if is_listed and receipt.topic:
            self._counts["topic_copies_accepted"] += 1
        if self.watchers:
            self.notify_watchers(receipt, DeliveryState.CREATED)
        if self._context.trace_log is not None and owner_named(receipt.peer) is ReaderPool.ABSENT:
            trace_pooled(self._context.trace_log, receipt, self._context.realm_id)

    def acknowledged(self, lane: PeerSender, receipts: list[Receipt]) -> None:
        """Delete acknowledged messages from the store, count them, and report them to the watchers of state changes."""
        self._counts["messages_acknowledged"] += 0 if lane.lane in UNLISTED_LANES else len(receipts)
        if lane.lane in JOB_LANES:
            self._topics().jobs_confirmed(lane, receipts)
        self._context.gaps.review(lane.peer)
        if self._is_durable:
            self._journal.remove_all(self._context.realm_id, lane.key, [receipt.number for receipt in receipts])
        if self.watchers:
            for receipt in receipts:
                self.notify_watchers(receipt, DeliveryState.ACKNOWLEDGED)

    def changed(self, lane: PeerSender, receipt: Receipt) -> None:
        """Handle any change of state but an acknowledgement: count it, notify watchers, and remove a failed message."""
        state = receipt.state
        if state not in ENDS:
            if state is DeliveryState.RETRYING and lane.lane not in UNLISTED_LANES:
                self._counts["messages_retried"] += 1
        elif lane.lane in UNLISTED_LANES:
            if self._is_durable:
                self._journal.remove_all(self._context.realm_id, lane.key, [receipt.number])
            receipt.ended()
        else:
            # A reader that has refused a parcel would refuse it from the author too, so the others need not wait.
            if lane.lane in PARCEL_LANES and state is DeliveryState.FAILED and not receipt.was_refused:
                self._topics().parcels().on_failure(lane.peer)
            if self._is_durable:
                lane.core.leave(receipt.number)  # until `lane.removed`, after the commit
            if receipt.code is OutcomeCode.NO_CAPTURE and not receipt.head and lane.lane not in UNAWAITED_LANES:
                self._pass_to_other_capture(lane, receipt)
                return
            self._remove_failed(lane, receipt, is_passed_on=False)
            receipt.ended()
        if self.watchers:
            self.notify_watchers(receipt, state)

    def _pass_to_other_capture(self, lane: PeerSender, receipt: Receipt) -> None:
        """Offer other captures a message that was rejected because its capture has ended.

        The failure goes on with a copy of the receipt, so that the publisher's own can stay pending.
        """
        failed, captures = structs.replace(receipt, waiting=None), self._topics().capture_replacement
        receipt.state, receipt.outcome = DeliveryState.DELIVERED, NO_OUTCOME
        self._moving_receipts.expect_copies(receipt)
        self.notify_watchers(failed, failed.state)

        def remove(is_passed_on: bool) -> None:
            self._remove_failed(lane, failed, is_passed_on=is_passed_on)
            if not (is_passed_on and self._moving_receipts.follow_heirs(receipt, [lane.peer, *captures.heirs(failed)])):
                receipt.state, receipt.outcome = failed.state, failed.outcome
                receipt.ended()

        captures.take_refused(lane, failed, remove)

    def _remove_failed(self, lane: PeerSender, receipt: Receipt, *, is_passed_on: bool) -> None:
        """Count a failed or expired message, record it as lost unless that is harmless, and delete it."""
        self._topics().note_failure(receipt)
        harmless = "messages_passed_on" if is_passed_on else _harmless_end(receipt)
        self._counts[harmless or _COUNTED[receipt.state]] += 1
        lost: LostMessage | None = None
        if receipt.code is OutcomeCode.DROPPED:
            pass  # the operator has asked for it
        elif harmless == _MISSED_BY_SLEEPER:
            self._context.gaps.add(receipt.peer, self._context.gaps.key_of(receipt))
        elif not harmless:
            lost = self._losses.add(receipt)
            if lost.may_have_been_taken and has_link(lane.lane):
                self._unconfirmed.add(lane, receipt)
        if self._is_durable:
            removed = partial(lane.removed, receipt.number)
            self._journal.remove(self._context.realm_id, lane.key, receipt.number, removed, lost=lost)

    def release(self, lane: PeerSender, receipts: list[Receipt]) -> None:
        """Remove messages from a lane without reporting a loss, usually because other lanes have stored copies."""
        taken = lane.take_out(receipts)
        if taken and self._is_durable:  # first, because a receipt that follows a successor takes its number
            self._journal.remove_all(self._context.realm_id, lane.key, [each.number for each in taken])
        for each in taken:
            self._moving_receipts.released(each)
            if each.copies and self._moving_receipts.follow_heirs(each, self._topics().capture_replacement.heirs(each)):
                continue
            if lane.lane == UNASKED_LANE:  # all its readers are known now, and have copies of their own
                each.state = DeliveryState.ACKNOWLEDGED
            else:
                each.state, each.outcome = DeliveryState.FAILED, _PASSED_ON
            each.ended()
            self.notify_watchers(each, each.state)
        if taken and lane.lane not in UNLISTED_LANES:
            self._counts["messages_acknowledged" if lane.lane == UNASKED_LANE else "messages_passed_on"] += len(taken)
        lane.go_on()

    def outlasts_member(self, lane: PeerSender) -> bool:
        """Whether a lane's messages stay when its member goes, because another capture or worker may take them."""
        rights = self._context.gate.rights
        if lane.lane == MAIN_LANE or rights.removal(rights.own) is not None:
            return False
        return lane.lane in ALL_JOB_LANES or self._topics().capture_replacement.keeps(lane)

    def fail_all(self, lane: PeerSender, reason: MessageOutcome) -> None:
        """Fail all messages of a lane whose member has left, unless another capture or worker may take them.

        Messages that are only on disk are counted as lost, but are not kept for a replay.
        """
        if not self.outlasts_member(lane):
            unlisted = lane.tail.items - len(lane.tail.held) - len(lane.tail.unfilled)
            if unlisted > 0 and lane.lane not in UNAWAITED_LANES and not lane.is_for_sleeper:
                self._context.drops.lose("messages_lost_forgotten", unlisted)
            lane.drop_all(reason)

    def notify_watchers(self, message: Receipt, state: DeliveryState) -> None:
        """Report a message's new state to the open `Statuses` streams and the trace."""
        for watcher in () if message.lane in UNAWAITED_LANES else self.watchers:
            watcher.record(message, state, self._context.realm_id)
        if self._context.trace_log is not None and message.lane in PARCEL_LANES:
            trace_hold(self._context.trace_log, message, state, self._context.realm_id)


def _harmless_end(message: Receipt) -> str:
    """Return the name of the counter for a failure that is not reported as a loss, or an empty string for a loss."""
    if message.lane in PARCEL_LANES:
        return "parcels_left_to_author"  # which keeps its messages until the reader has confirmed them
    if message.flags & EXPENDABLE:
        return "messages_dropped_lagging"
    if is_left_to_other_readers(message):
        return "messages_passed_on"
    if message.flags & FOR_SLEEPER and not message.was_refused:
        return _MISSED_BY_SLEEPER
    return "messages_left_to_repair" if message.is_spare else ""
