"""Flushes: round trips after which two neighbours know each other's subscriptions (docs/spec/pubsub.md §5.7).

A subscription travels on two streams. Plain publishes go by that of pub/sub, and reliable ones by the tables of
readers. A flush asks on both at once, and each question and answer follows all that its sender has announced there.

Invariant: a flush only waits. It changes nothing of what a neighbour knows, so one that times out or is skipped leaves
the subscriptions to arrive a little later.
"""

import logging
from collections.abc import Callable, Iterable
from itertools import count
from typing import Final, Protocol

import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.gossipsub.effects import Lane, Send
from dep2p.gossipsub.interest import RealmInterest
from dep2p.gossipsub.rpc import Extent, ReaderReport, Rpc, Watch
from dep2p.node.pubsub.network import HubLink
from dep2p.node.pubsub.peer_link import Neighbour
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.types import PeerId

_PREFIX: Final = "$dep2p/heard/"
_ANSWER_S: Final = 1.0
_ROUND_TRIPS: Final = 8
"""The timeout grows by so many round trips, since both streams of a new connection must open first."""
_LOOK_S: Final = 0.05
_NEIGHBOURS_MAX: Final = 32
"""With more neighbours than this, only hubs are asked, so that a subscription's cost does not grow with the realm."""

_logger = logging.getLogger("dep2p.pubsub")


class FlushedTables(Protocol):
    """The exchange of tables of readers, as a flush uses it."""

    async def first_contact(self) -> None:
        """Wait while a starting node dials its first neighbour."""

    def is_asking(self, leaf: PeerId, /) -> bool:
        """Whether a leaf has asked this hub for the readers of any topic."""
        ...

    async def flush(self, peer: PeerId, /) -> None:
        """Wait until this node and a neighbour have each other's current tables."""


class Flushes:
    """Both ends of the flushes of one network."""

    def __init__(
        self, links: PubSubLinks, interest: RealmInterest, uplink: HubLink, send: Callable[[Send], None]
    ) -> None:
        self.tables: FlushedTables | None = None
        """None on the public network, and until reliable delivery runs."""
        self._links = links
        self._interest = interest
        self._uplink = uplink
        self._send = send
        self._numbers = count(1)
        self._unanswered: set[tuple[PeerId, str]] = set()
        self._waiting = WaitQueue()
        self._turn = trio.Lock()
        self._rounds_begun = 0
        self._rounds_done = 0
        self._round_owed = 0

    @property
    def is_owed(self) -> bool:
        """Whether a subscription has not waited for the neighbours, and no later `with_all` has."""
        return self._rounds_done < self._round_owed

    @property
    def next_round(self) -> int:
        """The number of the first round that follows the subscriptions of this moment."""
        return self._rounds_begun + 1

    def has_reached_all(self, round_number: int) -> bool:
        """Whether each neighbour that `with_all` would await has answered that round, or a later one."""
        known = filter(None, map(self._links.known.get, self._asked()))
        awaited = (each for each in known if not each.is_overdue)
        return self._rounds_done >= round_number and all(each.flushed_round >= round_number for each in awaited)

    def overdue(self) -> list[PeerId]:
        """Return the neighbours that have let a flush time out, and have answered none since."""
        return [peer for peer, each in self._links.known.items() if each.is_overdue]

    def owe(self) -> None:
        """Note a subscription that does not wait."""
        self._round_owed = self._rounds_begun + 1

    async def settle(self) -> None:
        """Do `with_all` if that `is_owed`."""
        if self.is_owed:
            await self.with_all()

    async def with_all(self) -> float | None:
        """Wait until the neighbours have this node's subscriptions.

        Returns the seconds that this call's round trip took. That is None if nobody was asked, or if the call shared
        the round trip of a concurrent one.
        """
        wanted = self._rounds_begun + 1
        async with self._turn:
            if self._rounds_done >= wanted:
                return None
            if self.tables is not None:
                await self.tables.first_contact()
            self._rounds_begun += 1
            began_s, peers = trio.current_time(), self._asked()
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    nursery.start_soon(self.with_peer, peer)
            self._rounds_done = self._rounds_begun
            return trio.current_time() - began_s if peers else None

    def _asked(self) -> list[PeerId]:
        peers: Iterable[PeerId] = self._interest.hubs()
        if len(self._links.known) <= _NEIGHBOURS_MAX:
            peers = filter(self._relies_on_news, self._links.known)
        return list(peers)

    def _relies_on_news(self, peer: PeerId) -> bool:
        """A leaf that has never published asks its hub before it does, so it need not be woken."""
        return self._interest.is_told(peer) or (self.tables is not None and self.tables.is_asking(peer))

    async def with_peer(self, peer: PeerId) -> None:
        """Flush with one neighbour. One that has timed out is asked, but not awaited, until it answers again."""
        neighbour = self._links.known.get(peer)
        if neighbour is None:
            return
        name = f"{_PREFIX}{next(self._numbers)}"
        answers = self._links.neighbours.answers_flushes(peer)
        if neighbour.is_overdue:
            if answers and self._interest.has_greeted(peer):
                self._ask(peer, name)
            return
        timeout_s = self._uplink.timeout_s(_ANSWER_S, _ROUND_TRIPS, peer)
        began_s = trio.current_time() - neighbour.awaited_s
        with trio.move_on_at(began_s + timeout_s) as waiting:
            try:
                await self._round_trip(neighbour, name, answers=answers)
            except BaseException:  # callers with a shorter timeout would otherwise never get past a frozen member
                neighbour.awaited_s = trio.current_time() - began_s
                raise
        neighbour.awaited_s = 0.0
        if waiting.cancelled_caught and not neighbour.is_overdue:
            neighbour.is_overdue = True
            self._links.counters["flushes_unanswered"] += 1
            _logger.warning(
                "%s has not confirmed this node's subscriptions within %.1f s, so new ones may miss what it publishes "
                "at first. Check that it runs, and is not overloaded",
                peer,
                timeout_s,
            )

    async def _round_trip(self, neighbour: Neighbour, name: str, *, answers: bool) -> None:
        round_number = self._rounds_begun
        # The greeting follows a neighbour's subscriptions, which is all that a peer of the public network can show.
        while self._is_read(neighbour) and not self._interest.has_greeted(neighbour.peer):
            await self._until_changed()
        if answers:
            async with trio.open_nursery() as nursery:
                if self.tables is not None:
                    nursery.start_soon(self.tables.flush, neighbour.peer)
                await self._until_answered(neighbour, name)
        if self._is_read(neighbour):
            neighbour.flushed_round = max(neighbour.flushed_round, round_number)

    async def _until_answered(self, neighbour: Neighbour, name: str) -> None:
        question = neighbour.peer, name
        self._unanswered.add(question)
        asked_on: object = None
        try:
            while question in self._unanswered and self._is_read(neighbour):
                # A stream that moves to another connection drops the question or the answer.
                streams = neighbour.stream, *neighbour.inbound
                if streams != asked_on and neighbour.stream is not None:
                    asked_on = streams
                    self._ask(*question)
                await self._until_changed()
        finally:
            self._unanswered.discard(question)

    def _ask(self, peer: PeerId, name: str) -> None:
        self._send(Send((peer,), Rpc(watches=(Watch(name, Extent.NONE),)), Lane.CONTROL))

    def _is_read(self, neighbour: Neighbour) -> bool:
        """Whether an answer can come. A full subscription with the policy "pause" stops all reading."""
        return self._links.known.get(neighbour.peer) is neighbour and not self._links.is_held

    async def _until_changed(self) -> None:
        with trio.move_on_after(_LOOK_S):  # a hold begins without an event
            await self._waiting.wait()

    def receive(self, peer: PeerId, rpc: Rpc) -> bool:
        """Take an RPC that the router has seen. Returns whether it was only a question or an answer."""
        if rpc.role is not None and (greeter := self._links.known.get(peer)) is not None:
            greeter.is_overdue = False  # it could not be asked before, so no answer would end that
        if len(rpc.watches) + len(rpc.reports) != 1 or rpc.role is not None or rpc.paused is not None:
            return False
        name = (rpc.watches or rpc.reports)[0].topic
        if not name.startswith(_PREFIX):
            return False
        if rpc.watches:
            self._send(Send((peer,), Rpc(reports=(ReaderReport(name, ()),)), Lane.CONTROL))
        elif (neighbour := self._links.known.get(peer)) is not None:
            neighbour.is_overdue, neighbour.awaited_s = False, 0.0
            self._unanswered.discard((peer, name))
            self.changed()
        return True

    def changed(self) -> None:
        """Let those that wait look again: a neighbour has greeted or answered, or is gone."""
        self._waiting.wake_all()
