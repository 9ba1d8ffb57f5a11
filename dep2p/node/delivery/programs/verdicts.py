"""Turns what programs do with their messages into answers to the senders. message_states.py has the states.

| A program | The sender hears |
|---|---|
| handles the message | handled |
| fails on it, or is the last to hold it when its full buffer drops it | rejected |
| is the last to hold it, and ends without finishing it | unsubscribed: resend it, with all later ones |

The first two are *verdicts*, and final. Only a message's first verdict counts.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.node.delivery.arrival import Arrival, TopicVerdict
from dep2p.node.delivery.programs.ended_scripts import EndedScripts
from dep2p.node.delivery.programs.message_states import HANDLED, MessageStates, ProgramVerdict
from dep2p.node.delivery.programs.seat_store import SeatStore
from dep2p.node.pubsub.logged import LoggedTopics

_OVERFLOWED: Final = "plain publishes pushed it out of the subscription's full buffer"


class ProgramVerdicts:
    """Takes the reports of seats and workers. ``resend`` makes senders resend what waits for a topic or pattern."""

    def __init__(
        self,
        states: MessageStates,
        store: SeatStore,
        scripts: EndedScripts,
        logged: LoggedTopics,
        resend: Callable[[str], None],
    ) -> None:
        self.states: MessageStates = states
        self.resend: Callable[[str], None] = resend
        self.room: WaitQueue = WaitQueue()
        """Woken when a subscription's buffer may have room again."""
        self._store = store
        self._scripts = scripts
        self._logged = logged
        self._has_optional = False
        """Whether a message has ever waited that needs no program, once no program is expected for it."""

    # Verdicts

    def handled(self, message_ids: Sequence[bytes]) -> None:
        """Confirm messages that a program has handled."""
        self._decide(message_ids, HANDLED)

    def failed(self, message_id: bytes, reason: str) -> None:
        """Reject a message whose handler has failed."""
        is_reported = bool(self.states.awaiting(message_id))
        self._decide((message_id,), ProgramVerdict("rejected", reason))
        if is_reported:
            self._allow_replay(message_id)

    def overflowed(self, message_id: bytes) -> None:
        """Reject a message that a seat's full buffer has dropped, unless another program has or finished it."""
        if self._store.table.is_unsettled(message_id) and not self.states.is_held(message_id):
            self.failed(message_id, _OVERFLOWED)

    def dropped_by_worker(self, message_id: bytes) -> None:
        """Do the same for a worker's buffer."""
        if self.states.take_from_worker(message_id) and not self.states.is_held(message_id):
            self.failed(message_id, _OVERFLOWED)

    def _decide(self, message_ids: Sequence[bytes], verdict: ProgramVerdict) -> None:
        self._scripts.forget(message_ids)
        self.states.decide(message_ids, verdict)
        self._store.save()
        if self.room.tasks:
            self.room.wake_all()

    def repeat(self, arrival: Arrival) -> None:
        """Answer a further copy of a `DECIDED` message with its verdict."""
        message_id = arrival.message.id
        verdict = self.states.verdict_of(message_id)
        assert verdict is not None
        verdict.answer(arrival)
        self._store.table.settle(message_id, verdict.reason, is_reported=True)
        self._store.save()
        if verdict.kind == "rejected":
            self._allow_replay(message_id)

    def _allow_replay(self, message_id: bytes) -> None:
        """Forget that a message was rejected, so that programs get it again if its author replays it.

        A mere retry has the same number in its lane, so the receive window still answers it with the rejection.
        """
        self.states.forget_verdict(message_id)
        self._mark_unread(message_id)

    # Messages without a verdict

    def answer_provisionally(self, arrival: Arrival, answer: TopicVerdict) -> None:
        """Give a sender an answer that is not final, and free the copy's payload."""
        self._has_optional |= arrival.needs_no_program
        arrival.source.answer(arrival, answer)
        arrival.let_go()

    def on_filter_gone(self, name: str) -> None:
        """Have waiting messages resent if some may now be confirmed, since no program will take them."""
        if self._has_optional:
            self.resend(name)

    def unread(self, message_id: bytes) -> None:
        """Leave a message unacknowledged, because no program got it or a worker has ended without handling it."""
        if self.states.take_from_worker(message_id):
            self.leave_to_authors([message_id])
        else:
            self.gossip_ignored(message_id)

    def gossip_ignored(self, message_id: bytes) -> None:
        """Record that no program got gossip's copy, so that the lane's copy is not taken for a duplicate."""
        if not self.states.is_held(message_id):
            self._mark_unread(message_id)

    def leave_to_authors(self, message_ids: Iterable[bytes]) -> None:
        """Make authors resend the messages that a program has returned unhandled, unless another program holds them."""
        for message_id in message_ids:
            if not self.states.is_held(message_id):
                self.states.is_lane_behind = True
                self._mark_unread(message_id)

    def _mark_unread(self, message_id: bytes) -> None:
        """Tell the senders that no program has a message, and have it resent at once if another subscribes."""
        self.states.mark_unread(message_id)
        for arrival in self.states.awaiting(message_id):
            arrival.source.answer(arrival, "unsubscribed")
            if self._logged.programs(arrival.message.topic):
                self.resend(arrival.message.topic)
