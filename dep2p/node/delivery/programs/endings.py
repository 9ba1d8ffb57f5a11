"""Ends the messages that wait for a program which will not come back, so that no later one gets them.

A *service* is a subscription whose next run wants its backlog: a handler, a group, or a loop that is stopped from
outside. A *script* has ended by itself, and its next run wants only new messages. What either has left unhandled ends
thus:

| Left by | Ends | As |
|---|---|---|
| a script | shortly after its end (`EndedScripts`) | handled if a capture or an MQTT session has it, else rejected |
| any subscription without a seat | just before it would expire (`StoredLeftovers`) | handled, if one of those has it |
| a service | at a resend after its rest (`reject_if_ended`) | rejected, and counted in the service's gap |

Invariant: a message ends only while no program holds it, reads its topic, or is still expected back for it. One that
may name this member as a critical peer is never rejected here.
"""

import trio

from dep2p.base.restart_times import DEPLOY_S, REST_S
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.programs.filters import ProgramFilters
from dep2p.node.delivery.programs.seats import ProgramSeats
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.outcome_codes import SERVICE_ENDED, MessageOutcome


class ProgramEndings:
    """Decides when and how the messages of ended subscriptions end."""

    def __init__(self, seats: ProgramSeats, filters: ProgramFilters, pubsub: PubSub) -> None:
        self._context = seats.context
        self._seats = seats
        self._scripts = seats.scripts
        self._states = seats.verdicts.states
        self._filters = filters
        self._pubsub = pubsub
        self._started_s = trio.current_time()

    def reject_if_ended(self, arrival: Arrival) -> bool:
        """Reject a message that no program takes, if this node knows that nobody will come for it. Return if it did."""
        if self._scripts.must_hold(arrival) or not self._may_end(arrival):
            return False
        reason = self._count_and_explain(arrival)
        # A node without a disk, or one that was restored, does not know which programs it had.
        if reason is None and trio.current_time() < self._started_s + REST_S:
            return False
        self._reject(arrival, reason or SERVICE_ENDED)
        return True

    def _count_and_explain(self, arrival: Arrival) -> MessageOutcome | None:
        """Count a message for an ended service if it was one's, and return why it ends; None if nobody has read here.

        Its author lists a service's backlog for replay, so that must not pass for what a script has left.
        """
        scripts_reason = self._scripts.reason(arrival)
        if scripts_reason is not None and _age_s(arrival) <= DEPLOY_S:
            return scripts_reason
        was_for_service = self._seats.count_as_missed(arrival.message.topic)
        return SERVICE_ENDED if was_for_service else scripts_reason

    def _may_end(self, arrival: Arrival) -> bool:
        """Whether no program reads a message's topic, or may still return for the message."""
        topic = arrival.message.topic
        if arrival.is_named or self._context.is_draining or self._filters.is_returning(topic):
            return False
        # A program that has joined the topic, and never subscribed to it, may be about to.
        joined = self._pubsub.joined.matching(topic)
        if any(each.handles > each.viewers and not each.was_read for each in joined):
            return False
        return not self._seats.awaits(topic, _age_s(arrival))

    def _reject(self, arrival: Arrival, reason: MessageOutcome) -> None:
        self._states.stop_awaiting(arrival.message.id)
        self._seats.table.close_message(arrival.message.id)
        self._scripts.forget([arrival.message.id])
        arrival.source.answer(arrival, "rejected", reason)

    def end_leftover(self, arrival: Arrival) -> None:
        """End what a script has left: as handled if a capture or a session has stored it, or else as rejected."""
        message_id = arrival.message.id
        if self._states.has_come(message_id) or not self._may_end(arrival):
            return
        if arrival.is_kept or arrival.was_from_client:
            self._states.await_if_first(arrival)
            self._seats.verdicts.handled([message_id])
        else:
            self._reject(arrival, self._count_and_explain(arrival) or SERVICE_ENDED)


def _age_s(arrival: Arrival) -> float:
    return arrival.age_s + trio.current_time() - arrival.came_s
