"""The wait of one subscription, at its entry, until the neighbours know it."""

from itertools import islice
from typing import Final

import trio

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.topic_patterns import includes
from dep2p.node.pubsub.entry_waits import EntryWaits
from dep2p.node.pubsub.flushes import Flushes
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.tracing.event_log import PROGRAM

_COMPARED_MAX: Final = 64
"""A topic may have thousands of subscriptions, and a new one must not scan them all."""


class SubscriptionAnnouncer:
    """Implements `Announcer` for a subscription to the topic or pattern ``name``."""

    def __init__(self, waits: EntryWaits, flushes: Flushes, joined: JoinedTopics, name: str) -> None:
        self.is_waiting: bool = False
        self.is_confirmed: bool = False
        self.first_round: int = 0
        self._waits = waits
        self._flushes = flushes
        self._joined = joined
        self._name = name
        self._program = PROGRAM.get()
        self._refund = 0.0

    async def wait(self, subscription: Subscription) -> None:
        """Wait for the neighbours. Nobody reads meanwhile, so a busy topic ends this before the buffer overflows.

        Raises ``ValueError`` for a group that is full.
        """
        if subscription.group is None:
            for message in self._joined.unclaimed.of(self._name):
                subscription.put(message)
        self.is_waiting = True  # only now, since it has not got what expired above
        await self._until_known(subscription)
        self.is_waiting = False
        self._joined.unclaimed.claim(self._name)

    async def _until_known(self, subscription: Subscription) -> None:
        self.first_round = self._flushes.next_round
        if self._repeats_confirmed(subscription) or (subscription.group is None and self._is_covered()):
            self.is_confirmed = True
            return
        with unwrap_single():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_when_filling, subscription, nursery.cancel_scope)
                refund = await self._waits.wait(self._program)
                if subscription.group is not None and self._joined.groups is not None:
                    await self._joined.groups.confirm(subscription.group)
                if refund is not None:
                    self.is_confirmed, self._refund = True, refund
                nursery.cancel_scope.cancel()

    def _repeats_confirmed(self, subscription: Subscription) -> bool:
        """Whether the neighbours know an equal subscription of this node, so that this one tells them nothing."""
        oldest = islice(self._joined.by_name[self._name].subscriptions, _COMPARED_MAX)
        announcers = (each.announcer for each in oldest if each.group == subscription.group)
        return any(each is not None and each.is_confirmed for each in announcers)

    def _is_covered(self) -> bool:
        """Whether the neighbours know a subscription that brings this node all the messages of this one."""
        wider = (each for each in self._joined.matching(self._name) if includes(each.name, self._name))
        standing = (one for each in wider for one in islice(each.subscriptions, _COMPARED_MAX) if one.group is None)
        rounds = (one.announcer.first_round for one in standing if one.announcer is not None)
        return self._flushes.has_reached_all(min(rounds, default=self.first_round))

    def note_used(self) -> None:
        """Note that the subscription has ended after it got a message."""
        self._waits.refund(self._program, self._refund)


async def _cancel_when_filling(subscription: Subscription, waiting: trio.CancelScope) -> None:
    await subscription.until_reader_needed()
    waiting.cancel()
