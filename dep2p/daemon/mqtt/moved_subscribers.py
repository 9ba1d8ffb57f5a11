"""Accounts for a message that was sent to this site for a subscribing client, which has moved to another meanwhile."""

from collections.abc import Callable
from typing import Final

from dep2p.daemon.mqtt.taken_messages import TakenMessages
from dep2p.daemon.mqtt.trace_events import TracedClients
from dep2p.node.delivery.arrival import Arrival
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.mqtt.failover import Failover

_MOVED: Final = MessageOutcome(OutcomeCode.READER_GONE, "its MQTT client had moved to another site")


class MovedSubscribers:
    """Tells the sender of such a message that it need not wait, and the trace that the client has missed it."""

    def __init__(
        self, failover: Failover, traced: TracedClients, taken: TakenMessages, clock: Callable[[], float]
    ) -> None:
        self._failover = failover
        self._traced = traced
        self._taken = taken
        self._clock = clock

    @property
    def any_moved(self) -> bool:
        """Whether any client has moved, so that each message must be looked at."""
        return bool(self._traced.moved) or self._failover.has_lost_clients

    def note_late(self, arrival: Arrival, now: float) -> None:
        """Trace the loss of a message that has waited on its way. Only a running trace knows of moved clients."""
        if self._traced.moved and not self._taken.was_taken(arrival):
            self._traced.arrived(arrival.message.id, arrival.message.topic, now - arrival.age_s)

    def note_unwanted(self, arrival: Arrival) -> None:
        """Give a program's message that no session wants a `departure`, if it was meant for a client that has moved."""
        message, published_s = arrival.message, self._clock() - arrival.age_s
        if not arrival.is_from_client and self._failover.was_for_moved_client(message.topic, published_s):
            arrival.departure = _MOVED
            self._taken.remember(message.id, _MOVED)  # it may wait for a program, and the client may return
