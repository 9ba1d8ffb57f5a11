"""Counts the messages that a program has yet to handle, although a faster one of its node has confirmed them.

Their senders forget them, so they are lost if the node goes down. The stored count then becomes a gap.

Invariant: the stored count is never too low. It rises before the message is settled, so it is in the commit for
which the acknowledgement waits. It falls with a later commit, like any confirmation.
"""

from collections.abc import Sequence

from dep2p.delivery.vacancies import ProgramVacancies, Vacancy
from dep2p.pubsub.subscription import Subscription

_Sharers = dict[bytes, dict["ProgramBacklog", None]]
"""For each message that its sender still keeps, the backlogs that have it."""


class ProgramBacklog:
    """What one subscription would lose with its node. It sees each outcome before the node does."""

    def __init__(self, subscription: Subscription, vacancies: ProgramVacancies, sharers: _Sharers) -> None:
        self._subscription: Subscription | None = subscription
        self._vacancy: Vacancy | None = None
        """It takes the place of a closed subscription, whose program may still read its buffer."""
        self._vacancies = vacancies
        self._sharers = sharers
        self._in_memory: set[bytes] = set()
        self._on_disk = 0
        self._untold = 0
        self._outcomes = subscription.report_to(self, self._gap_read)

    def _save(self) -> None:
        if self._subscription is not None:
            self._vacancies.set_behind(self._subscription, len(self._in_memory) + self._on_disk + self._untold)

    def add(self, message_id: bytes) -> None:
        """Note a message in memory that another subscription has confirmed."""
        self._in_memory.add(message_id)
        self._save()

    def add_on_disk(self, change: int) -> None:
        """Count messages that enter or leave its own lane."""
        self._on_disk += change
        self._save()

    def add_gap(self, count: int) -> None:
        """Count lost messages until its program has read their gap."""
        self._untold += count
        self._save()

    def _gap_read(self, count: int) -> None:
        told = min(count, self._untold)
        self.add_gap(-told)
        if self._vacancy is not None:
            self._vacancies.reduce(self._vacancy, (), told)

    def remove(self, message_id: bytes) -> bool:
        """Note that a message has left memory, and return whether it was a shared one."""
        sharers = self._sharers.get(message_id, {})
        if is_unsettled := self in sharers:
            del sharers[self]
            if not sharers:
                del self._sharers[message_id]
        if is_settled := message_id in self._in_memory:
            self._in_memory.remove(message_id)
            self._save()
        return is_unsettled or is_settled

    def close(self) -> None:
        """Hand the counts to the subscription's vacancy."""
        assert self._subscription is not None
        unsettled = [message_id for message_id, sharers in self._sharers.items() if self in sharers]
        left = self._in_memory.union(unsettled)
        self._vacancy = self._vacancies.vacate(self._subscription, left, self._on_disk + self._untold)
        self._subscription = None
        for message_id in left:
            self.remove(message_id)

    def _finish(self, message_ids: Sequence[bytes]) -> None:
        for each in message_ids:
            self.remove(each)
        if self._vacancy is not None:
            self._vacancies.reduce(self._vacancy, message_ids, 0)

    def message_handled(self, *message_ids: bytes) -> None:
        """See `MessageOutcomes`."""
        self._finish(message_ids)
        self._outcomes.message_handled(*message_ids)

    def message_failed(self, message_id: bytes, reason: str) -> None:
        """See `MessageOutcomes`."""
        self._finish((message_id,))
        self._outcomes.message_failed(message_id, reason)

    def message_returned(self, message_id: bytes) -> None:
        """See `MessageOutcomes`."""
        self.remove(message_id)
        self._outcomes.message_returned(message_id)


class OvertakenPrograms:
    """An open subscription that is in no group gets a backlog when it first shares a message."""

    def __init__(self, vacancies: ProgramVacancies) -> None:
        self._vacancies = vacancies
        self._sharers: _Sharers = {}
        self._backlogs: dict[Subscription, ProgramBacklog] = {}

    def _backlog_of(self, subscription: Subscription) -> ProgramBacklog | None:
        if subscription not in self._backlogs and subscription.group is None and not subscription.is_over:
            self._backlogs[subscription] = ProgramBacklog(subscription, self._vacancies, self._sharers)
        return self._backlogs.get(subscription)

    def add(self, subscription: Subscription, message_id: bytes, *, is_settled: bool) -> None:
        """Note a message in memory that another subscription gets too, or has got."""
        if (backlog := self._backlog_of(subscription)) is None:
            return
        if is_settled:
            backlog.add(message_id)
        else:
            self._sharers.setdefault(message_id, {})[backlog] = None

    def settle(self, message_ids: Sequence[bytes]) -> None:
        """Note messages that their senders are about to forget."""
        for message_id in message_ids if self._sharers else ():
            for backlog in self._sharers.pop(message_id, ()):
                backlog.add(message_id)

    def add_on_disk(self, subscription: Subscription, change: int) -> None:
        """Count messages that enter or leave a subscription's own lane."""
        if (backlog := self._backlog_of(subscription)) is not None:
            backlog.add_on_disk(change)

    def put_missed(self, subscription: Subscription, count: int) -> None:
        """Give a subscription a gap that no sender will repeat."""
        if (backlog := self._backlog_of(subscription)) is not None:
            backlog.add_gap(count)
        subscription.put_missed(count)

    def drop(self, subscription: Subscription, message_id: bytes) -> None:
        """Note that a full buffer has turned a message into a gap."""
        if (backlog := self._backlogs.get(subscription)) is not None and backlog.remove(message_id):
            backlog.add_gap(1)

    def vacate(self, subscription: Subscription) -> None:
        """Note a subscription that has ended."""
        if (backlog := self._backlogs.pop(subscription, None)) is not None:
            backlog.close()
        else:
            self._vacancies.vacate(subscription, (), 0)
