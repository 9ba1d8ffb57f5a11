"""Turns what programs do with their messages into answers to the senders. message_states.py has the states.

| A program | The sender hears |
|---|---|
| handles the message | handled |
| fails on it, or is the last to hold it when its full buffer drops it | rejected |
| is the last to hold it, and has not begun it by its deadline | rejected; or handled, if a capture or session has it |
| is the last to hold it, and ends without finishing it | unsubscribed: resend it, with all later ones |

The first three are *verdicts*, and final. Only a message's first verdict counts, until its author replays it.
A handler that fails after that verdict lists the message at this node (failed_here.py).
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.node.delivery.arrival import Arrival, TopicAnswer
from dep2p.node.delivery.programs.ended_scripts import EndedScripts
from dep2p.node.delivery.programs.message_states import HANDLED, MessageStates, ProgramVerdict
from dep2p.node.delivery.programs.seat_store import SeatStore
from dep2p.node.pubsub.logged import LoggedTopics
from dep2p.protocols.delivery.outcome_codes import SUCCESS, TOO_LATE, MessageOutcome, OutcomeCode, handler_failure

_OVERFLOWED: Final = MessageOutcome(
    OutcomeCode.READER_FULL, "plain publishes pushed it out of the subscription's full buffer"
)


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
        self._missed: dict[bytes, list[Callable[[], None]]] = {}
        """For a message that others still hold, the calls that give a gap to each program that was too late for it."""
        self._may_wait_needlessly = False
        """True once a message has waited for a program although it can be confirmed without one, as when a capture has
        stored it. Until then, `on_filter_gone` has nothing to do."""

    # Verdicts

    def handled(self, message_ids: Sequence[bytes]) -> None:
        """Confirm messages that a program has handled."""
        self._decide(message_ids, HANDLED)

    def failed(self, message_id: bytes, reason: str) -> None:
        """Reject a message whose handler has failed."""
        self.reject(message_id, handler_failure(reason))

    def reject(self, message_id: bytes, reason: MessageOutcome) -> None:
        """Reject a message that a program has got."""
        # Ask first, because `_decide` answers the copies that wait for a verdict, and forgets them.
        will_be_reported = bool(self.states.awaiting(message_id))
        self._decide((message_id,), ProgramVerdict("rejected", reason))
        if will_be_reported:
            self._allow_replay(message_id)

    def late(self, message_id: bytes, tell_gap: Callable[[], None], *, is_open: bool) -> None:
        """Act on a message that one program has not begun by its deadline. ``is_open``: it has no verdict yet.

        An author reports each of its losses to all programs. So ``tell_gap`` is called only if the author has none.
        """
        if not is_open:
            tell_gap()
            return
        self._missed.setdefault(message_id, []).append(tell_gap)
        if self.states.is_held(message_id):
            return
        copies = self.states.awaiting(message_id)
        if copies and not any(each.is_kept for each in copies):
            del self._missed[message_id]
            self.reject(message_id, TOO_LATE)
        else:
            self._decide((message_id,), HANDLED if copies else ProgramVerdict("rejected", TOO_LATE))

    def late_at_worker(self, message_id: bytes, tell_gap: Callable[[], None]) -> None:
        """Do `late` for a subscription without a seat."""
        self.late(message_id, tell_gap, is_open=self.states.take_from_worker(message_id))

    def overflowed(self, message_id: bytes) -> None:
        """Reject a message that a seat's full buffer has dropped, unless another program has or finished it."""
        if self._store.table.is_unsettled(message_id) and not self.states.is_held(message_id):
            self.reject(message_id, _OVERFLOWED)

    def dropped_by_worker(self, message_id: bytes) -> None:
        """Reject a message that a worker's full buffer has dropped, unless another program has it."""
        if self.states.take_from_worker(message_id) and not self.states.is_held(message_id):
            self.reject(message_id, _OVERFLOWED)

    def _decide(self, message_ids: Sequence[bytes], verdict: ProgramVerdict) -> None:
        self._scripts.forget(message_ids)  # or they would be rejected later, as what a script has left unread
        self.states.decide(message_ids, verdict)
        for message_id in message_ids if self._missed else ():
            for tell_gap in self._missed.pop(message_id, ()):
                tell_gap()
        self._store.save()
        if self.room.tasks:
            self.room.wake_all()

    def repeat(self, arrival: Arrival) -> None:
        """Answer a further copy of a decided message with its verdict."""
        message_id = arrival.message.id
        verdict = self.states.verdict_of(message_id)
        assert verdict is not None
        verdict.answer(arrival)
        self._store.table.settle(message_id, verdict.reason or SUCCESS, is_reported=True)
        self._store.save()
        if verdict.kind == "rejected":
            self._allow_replay(message_id)

    def _allow_replay(self, message_id: bytes) -> None:
        """Record that a message's sender lists it, so that programs get it again if its author replays it.

        A mere retry has the same number in its lane, so the receive window still answers it with the rejection.
        """
        self.states.note_listed(message_id, is_here=False)
        self._report_unread(message_id)

    # Messages without a verdict

    def answer_provisionally(self, arrival: Arrival, answer: TopicAnswer) -> None:
        """Give a sender an answer that is not final, and free the copy's payload."""
        self._may_wait_needlessly |= arrival.needs_no_program
        arrival.source.answer(arrival, answer)
        arrival.let_go()

    def on_filter_gone(self, name: str) -> None:
        """Have what waits for the topic or pattern ``name`` resent, since its last program is gone for good."""
        if self._may_wait_needlessly:  # such a message is confirmed when it comes again
            self.resend(name)

    def give_back(self, message_id: bytes) -> None:
        """Leave a message unacknowledged, because a worker has ended without handling it."""
        if self.states.take_from_worker(message_id):
            self.leave_to_authors([message_id])

    def leave_to_authors(self, message_ids: Iterable[bytes]) -> None:
        """Make authors resend the messages that a program has returned unhandled, unless another program holds them."""
        for message_id in message_ids:
            if not self.states.is_held(message_id):
                self._missed.pop(message_id, None)  # its author will report it
                self.states.is_lane_behind = True  # so that this node's next publish does not overtake the resend
                self._report_unread(message_id)

    def _report_unread(self, message_id: bytes) -> None:
        """Tell the senders that no program has a message, and have it resent at once if another is subscribed now."""
        for arrival in self.states.awaiting(message_id):
            arrival.source.answer(arrival, "unsubscribed")
            if self._logged.programs(arrival.message.topic):
                self.resend(arrival.message.topic)
