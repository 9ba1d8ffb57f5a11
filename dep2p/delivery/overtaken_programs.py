"""Counts the messages that a program has yet to handle, although a faster one of its node has confirmed them.

Their senders forget them, so they are lost if the node goes down. The stored count then becomes a gap.

Invariant: the stored count is never too low. It rises before the message is settled, so it is in the commit for
which the acknowledgement waits. It falls with a later commit, like any confirmation.
"""

from collections.abc import Callable, Sequence
from functools import partial

from dep2p.delivery.vacancies import ProgramVacancies
from dep2p.pubsub.subscription import Subscription
from dep2p.pubsub.unconfirmed import MessageOutcomes


class _WatchedOutcomes:
    """Tells ``on_done`` of each message that leaves one subscription, before the node learns its outcome."""

    def __init__(self, on_done: Callable[[bytes], None], outcomes: MessageOutcomes) -> None:
        self._on_done = on_done
        self._outcomes = outcomes

    def message_handled(self, *message_ids: bytes) -> None:
        for each in message_ids:
            self._on_done(each)
        self._outcomes.message_handled(*message_ids)

    def message_failed(self, message_id: bytes, reason: str) -> None:
        self._on_done(message_id)
        self._outcomes.message_failed(message_id, reason)

    def message_returned(self, message_id: bytes) -> None:
        self._on_done(message_id)
        self._outcomes.message_returned(message_id)


class OvertakenPrograms:
    """Follows the messages in memory that several subscriptions get."""

    def __init__(self, vacancies: ProgramVacancies) -> None:
        self._vacancies = vacancies
        self._sharers: dict[bytes, dict[Subscription, None]] = {}
        """For each message that its sender still keeps, the subscriptions that have it."""
        self._behind: dict[Subscription, set[bytes]] = {}
        """For each watched subscription, its messages that another has confirmed."""

    def add(self, subscription: Subscription, message_id: bytes, *, is_settled: bool) -> None:
        """Note a message that another subscription gets too, or has got."""
        if subscription.group is not None or subscription.is_over:
            return
        if subscription not in self._behind:
            self._behind[subscription] = set()
            subscription.wrap_outcomes(partial(_WatchedOutcomes, partial(self.remove, subscription)))
        if is_settled:
            self._overtake(subscription, message_id)
        else:
            self._sharers.setdefault(message_id, {})[subscription] = None

    def settle(self, message_ids: Sequence[bytes]) -> None:
        """Note messages that their senders are about to forget."""
        for message_id in message_ids if self._sharers else ():
            for subscription in self._sharers.pop(message_id, ()):
                self._overtake(subscription, message_id)

    def _overtake(self, subscription: Subscription, message_id: bytes) -> None:
        behind = self._behind[subscription]
        behind.add(message_id)
        self._vacancies.set_behind(subscription, len(behind))

    def remove(self, subscription: Subscription, message_id: bytes) -> None:
        """Note that a subscription no longer has a message."""
        if (sharers := self._sharers.get(message_id)) is not None:
            sharers.pop(subscription, None)
            if not sharers:
                del self._sharers[message_id]
        if message_id in (behind := self._behind.get(subscription, set[bytes]())):
            behind.remove(message_id)
            self._vacancies.set_behind(subscription, len(behind))

    def take(self, subscription: Subscription) -> set[bytes]:
        """Forget a subscription, and return those of its messages that it has not handled."""
        behind = self._behind.pop(subscription, None)
        if behind is None:
            return set()
        unsettled = [message_id for message_id, sharers in self._sharers.items() if subscription in sharers]
        for message_id in unsettled:
            self.remove(subscription, message_id)
        return behind.union(unsettled)
