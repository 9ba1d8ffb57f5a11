"""Counts the messages that a program has yet to handle, although a faster one of its node has confirmed them.

Their senders have forgotten them, so they are lost if the node goes down. The stored count then becomes a gap. It is
exact when the subscription ends, and about a second old after a crash.
"""

import math
from collections.abc import Container
from typing import Final

import trio

from dep2p.delivery.context import DeliveryContext
from dep2p.delivery.vacancies import ProgramVacancies
from dep2p.pubsub.subscription import Subscription

_COUNT_S: Final = 1.0


class OvertakenPrograms:
    """``unsettled`` has the ids of the messages that their senders still keep."""

    def __init__(self, context: DeliveryContext, vacancies: ProgramVacancies, unsettled: Container[bytes]) -> None:
        self.armed_at: float = math.inf
        self._context = context
        self._vacancies = vacancies
        self._unsettled = unsettled
        self._shared: dict[Subscription, set[bytes]] = {}
        self._count_at_s: float | None = None

    def add(self, subscription: Subscription, message_id: bytes) -> None:
        """Note a message that another subscription gets too."""
        if subscription.group is None:
            self._shared.setdefault(subscription, set()).add(message_id)
            if self._count_at_s is None:
                self._count_at_s = trio.current_time() + _COUNT_S
                self._context.due.schedule(self)

    def take(self, subscription: Subscription) -> set[bytes]:
        """Forget a subscription, and return those of its messages that it has not handled."""
        shared = self._shared.pop(subscription, None)
        return shared.intersection(subscription.unhandled_ids()) if shared else set()

    def next_deadline(self) -> float | None:
        """Return when the next count is due."""
        return self._count_at_s

    def on_deadline(self, now: float) -> None:
        """Store the counts."""
        for subscription in list(self._shared):
            if unhandled := self.take(subscription):
                self._shared[subscription] = unhandled
            self._vacancies.set_behind(subscription, sum(each not in self._unsettled for each in unhandled))
        self._count_at_s = now + _COUNT_S if self._shared else None
