"""Tells whether this node's knowledge of a topic's readers is current, and lets a publish wait until it is.

Invariant: a wait that times out never makes the readers count as known, because `is_complete` does not depend on
`learn`. The timeout only spares later publishes the same wait.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.host.interface import Host
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.ledger.admission import CATCH_UP_S

_STARTING_S: Final = 3.0
"""For this long after the node's start, a publish waits for pending dials, whose members may report readers."""
_HOLD_S: Final = 12.0
"""For this long after a first member has connected, a publish waits for its admission."""
_HOLD_AGAIN_S: Final = 60.0
"""A peer that connects again and again without being admitted holds up publishes at most once in this time."""
_LOOK_S: Final = 0.05


class ReaderDiscovery:
    """Lets a publish wait until a connected member has reported the topic's readers.

    The wait only makes receipts and errors accurate. After a timeout, `OfflinePublishes` still keeps the message for
    the readers that are not known yet.
    """

    def __init__(
        self, host: Host, membership: Membership, hubs: PubSubHubs, links: ReaderLinks, on_change: Callable[[], None]
    ) -> None:
        self.version: int = 0
        """Grows whenever the results of this object's methods may have changed."""
        self._on_change = on_change
        self._host = host
        self._membership = membership
        self._topology = membership.topology
        self._hubs = hubs
        self._links = links
        self._waiting = WaitQueue()
        self._started_s = math.inf
        self._hold_ends_s = -math.inf
        self._is_answer_overdue = False

    def start(self) -> None:
        """Record that the node starts dialing the realm's members, which begins the period of `is_starting`."""
        self._started_s = trio.current_time()
        self.version += 1

    def changed(self) -> None:
        """Wake the waiting publishes, because an exchange of readers has completed or ended, or a member has come or
        gone."""
        self.version += 1
        if self.is_complete:
            self._is_answer_overdue = False
        self._on_change()
        self._waiting.wake_all()

    @property
    def is_complete(self) -> bool:
        """Whether this node's list of readers is up to date: on a leaf, for the topics passed to `knows` so far."""
        if not self._membership.is_loaded:
            return False
        return self._links.is_complete or not self._topology.expects_informant()

    @property
    def is_blind(self) -> bool:
        """Whether this node may not even know long-standing readers while it is disconnected from the realm.

        That holds for a leaf, and for an invited node that has never met another member.
        """
        if self._hubs.is_leaf:
            return True
        return bool(self._topology.introducers) and not self._topology.has_met_members()

    def would_wait(self, *, waits_again: bool) -> bool:
        """Whether a publish would now wait to `learn` its readers. A node that is in touch, or cut off, does not."""
        if self.is_complete:
            return False
        return self._hubs.is_starting or ((waits_again or not self._is_answer_overdue) and self.is_answer_expected())

    def knows(self, topic: str) -> bool:
        """Whether the readers of a topic are known now. If not, a leaf asks for them."""
        self._links.want(topic)
        return self.is_complete

    async def learn(self, topic: str, timeout_s: float, *, waits_again: bool = False) -> None:
        """Wait up to ``timeout_s`` until a topic's readers are known, but only while a member is expected to answer.

        After one timeout, later calls return at once unless they set ``waits_again``.
        """
        if self.knows(topic) or (self._is_answer_overdue and not waits_again):
            return
        with trio.move_on_after(timeout_s) as scope:
            while not self.knows(topic) and self.is_answer_expected():
                with trio.move_on_after(_LOOK_S):  # a dial fails without an event
                    await self._waiting.wait()
        self._is_answer_overdue = scope.cancelled_caught

    def expect_admission(self) -> bool:
        """Record that a first member awaits its admission. Return whether `wait_for_admission` will wait for it."""
        if (now_s := trio.current_time()) >= self._hold_ends_s + _HOLD_AGAIN_S:
            self._hold_ends_s = now_s + _HOLD_S
        return now_s < self._hold_ends_s

    async def wait_for_admission(self) -> bool:
        """Wait while the first member is on hold. Return whether it was admitted; `is_starting` then begins anew."""
        with trio.move_on_at(self._hold_ends_s):
            while self._is_first_member_held:  # noqa: ASYNC110  (once in a meeting)
                await trio.sleep(_LOOK_S)
        if trio.current_time() >= self._hold_ends_s or not self._has_member:
            return False
        self._started_s, self._hold_ends_s = trio.current_time(), -math.inf
        return True

    @property
    def _has_member(self) -> bool:
        return any(map(self._membership.is_verified, self._host.connections()))

    @property
    def _is_first_member_held(self) -> bool:
        """Whether a first member may be admitted soon. The full wait for witnesses outlasts a publish's patience."""
        admission = self._membership.admission
        held = (admission.is_open(each) and admission.refusal(each) is None for each in self._host.connections())
        return not self._has_member and any(held) and not admission.held_for_long()

    @property
    def is_starting(self) -> bool:
        """Whether the node has only just begun to look for its members."""
        return trio.current_time() < self._started_s + _STARTING_S

    def is_answer_expected(self) -> bool:
        """Whether a member that can report the realm's readers is connected, or is likely to connect soon."""
        host, topology = self._host, self._topology
        if self._hubs.is_leaf:
            return bool(topology.hubs()) or (self.is_starting and topology.expects_hub())
        equals = [each for each in host.connections() if topology.is_leaf or not topology.is_leaf_peer(each.peer)]
        if any(map(self._membership.is_verified, equals)):
            return True
        # A node that returns to a realm with a ledger catches up before it admits the first member.
        may_catch_up = trio.current_time() < self._started_s + _STARTING_S + CATCH_UP_S
        if may_catch_up and any(map(self._membership.admission.is_open, equals)):
            return True
        has_begun_to_dial = trio.current_time() > self._started_s + _LOOK_S
        return self.is_starting and bool(equals or host.dials_in_progress() or not has_begun_to_dial)
