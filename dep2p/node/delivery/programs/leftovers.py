"""Acknowledges the stored messages that a script has left unhandled, shortly before they would expire.

They wait at their sender for the script's next run, which may be a cron job's. But the script may also have been one
look at the topic, and must then not fail the receipts of messages that a capture or an MQTT session here has stored.
"""

import math
from collections.abc import Iterable
from typing import Final

from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.programs.verdicts import ProgramVerdicts
from dep2p.protocols.delivery.states import PATIENCE_S

_MARGIN_S: Final = 10.0
"""The time for an acknowledgement's commit and its way to the sender. A short-lived message gets half its time."""
_ROUNDING_S: Final = 1.0
"""A sender rounds the time to live up to whole seconds."""


class StoredLeftovers:
    """The timer for those messages."""

    def __init__(self, context: DeliveryContext, verdicts: ProgramVerdicts) -> None:
        self.armed_at: float = math.inf
        self._context = context
        self._verdicts = verdicts
        self._states = verdicts.states
        self._arrivals: list[Arrival] = []
        """The one that is due first is the last."""

    def add(self, message_ids: Iterable[bytes]) -> None:
        """Take the messages that a script has left unhandled. Those that nothing here has stored go on waiting."""
        if stored := [copy for each in message_ids for copy in self._states.awaiting(each) if copy.is_kept]:
            left = filter(self._is_left, dict.fromkeys([*self._arrivals, *stored]))
            self._arrivals = sorted(left, key=_due_s, reverse=True)
            self._context.due.schedule(self)

    def _is_left(self, arrival: Arrival) -> bool:
        """Whether this copy still awaits a verdict that no program is about to give."""
        message_id = arrival.message.id
        return self._states.last_awaiting(message_id) is arrival and not self._states.is_held(message_id)

    def next_deadline(self) -> float | None:
        """Return when the next one is due. None at shutdown, since the script may have ended with the node."""
        return _due_s(self._arrivals[-1]) if self._arrivals and not self._context.is_draining else None

    def on_deadline(self, now: float) -> None:
        """Acknowledge those that are due."""
        due: list[Arrival] = []
        while self._arrivals and _due_s(self._arrivals[-1]) <= now:
            due.append(self._arrivals.pop())
        self._verdicts.handled([each.message.id for each in due if self._is_left(each)])


def _due_s(arrival: Arrival) -> float:
    left_s = arrival.left_s - _ROUNDING_S
    awaited_s = PATIENCE_S - arrival.age_s - _ROUNDING_S
    if arrival.has_default_ttl and awaited_s > 0:  # its publisher gives up on the receipt long before it expires
        left_s = min(left_s, awaited_s)
    return arrival.came_s + left_s - min(_MARGIN_S, left_s / 2)
