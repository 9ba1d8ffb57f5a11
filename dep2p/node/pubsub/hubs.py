"""This node as a hub of a realm's pub/sub, or as a leaf that asks its hub who subscribes."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import RequestTimeoutError
from dep2p.gossipsub.events import Event, SetHub, WatchTopic
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import Extent
from dep2p.node.pubsub.network import HubLink
from dep2p.types import PeerId

_ANSWER_S: Final = 10.0
_ATTACH_S: Final = 2.0
_BE_CHOSEN_S: Final = 0.5
"""Shorter, because a leaf that keeps another hub does not say so."""
_ATTACH_ROUND_TRIPS: Final = 8
_LOOK_S: Final = 0.06


class PubSubHubs:
    """The shell of `dep2p.gossipsub.hubs`. Its queries do nothing on a full member, which gets every report."""

    def __init__(self, router: Router, handle: Callable[[Event], None], uplink: HubLink, *, is_leaf: bool) -> None:
        self._router = router
        self._handle = handle
        self._uplink = uplink
        self._starting_turn = trio.StrictFIFOLock()
        self._round_trips = 0
        self.is_starting: bool = is_leaf
        """Whether this leaf may still be connecting to its first hub."""
        self.is_leaf: bool = is_leaf
        self.is_hub: bool = False
        self.on_busy: Callable[[Sequence[str]], None] = lambda _names: None
        """Called every few seconds with the topics that have traffic."""
        self.subscribers: Callable[[str], list[PeerId]] = router.peers
        """As far as they are known without `watch`."""
        self.mesh_shortfall: Callable[[str], int] = router.mesh_shortfall
        self.gossiping: Callable[[Sequence[str]], list[PeerId]] = router.gossiping
        self._waiting = trio.lowlevel.ParkingLot()

    def connected(self) -> list[PeerId]:
        """Return the neighbours that are hubs. For a leaf, another leaf never replaces its hub."""
        return [peer for peer in self._router.hubs() if not (self.is_leaf and self._uplink.is_leaf_peer(peer))]

    @property
    def version(self) -> int:
        """A number that grows with each change of what hubs report."""
        return self._router.readers_version

    def set_hub(self, is_hub: bool) -> None:
        """Begin or cease to carry topics for others."""
        if is_hub != self.is_hub:
            self.is_hub = is_hub
            self._handle(SetHub(is_hub))

    def set_leaf(self, is_leaf: bool) -> None:
        """See `PubSub.set_leaf`."""
        self.is_leaf = is_leaf
        self._router.set_leaf(is_leaf)
        self.changed()

    def watch(self, name: str, extent: Extent = Extent.SAMPLE) -> bool:
        """Ask who subscribes, now and later. Returns whether the answer is still to come."""
        if self.is_leaf:
            with suppress(ValueError):  # nobody subscribes to such a name
                self._handle(WatchTopic(name, extent))
                return not self._router.is_answered(name, extent)
        return False

    async def learn(self, name: str, extent: Extent = Extent.SAMPLE) -> bool:
        """`watch`, and wait a while for the answer. Returns whether it has come."""
        if self.watch(name, extent):
            with trio.move_on_after(self._uplink.timeout_s(_ANSWER_S, 2)) as waiting:
                while self.is_leaf and not self._router.is_answered(name, extent):
                    await self._waiting.park()
            return not waiting.cancelled_caught
        return True

    async def wait_for_hub(self) -> None:
        """Wait until a neighbour is a hub."""
        while not self.connected():
            await self._waiting.park()

    async def wait_until_attached(self, peer: PeerId) -> None:
        """After a leaf and a full member have connected, wait briefly until the leaf has taken a hub."""
        if self.is_leaf and not self._uplink.is_leaf_peer(peer):
            with trio.move_on_after(self._uplink.timeout_s(_ATTACH_S, _ATTACH_ROUND_TRIPS, peer)):
                await self.wait_for_hub()
        elif not self.is_leaf and self._uplink.is_leaf_peer(peer):
            with trio.move_on_after(self._uplink.timeout_s(_BE_CHOSEN_S, _ATTACH_ROUND_TRIPS, peer)):
                while peer not in self._router.peers(None):
                    await self._waiting.park()

    async def wait_while_starting(self) -> None:
        """Wait for the first hub while that is expected. Until then a leaf cannot know that nobody subscribes."""
        async with self._starting_turn:  # concurrent publishes keep their order
            while self.is_starting and not self.connected() and self._uplink.expects_hub():
                with trio.move_on_after(_LOOK_S):
                    await self._waiting.park()
            self.is_starting = self._starting_turn.statistics().tasks_waiting > 0

    async def round_trip(self) -> None:
        """On a leaf, wait until its hub has read all that was written to it: it answers questions in order."""
        self._round_trips += 1
        await self.learn(f"$dep2p/flush/{self._round_trips}")

    async def learn_all(self, name: str) -> None:
        """Wait until all subscribers of a topic are known. Raises RequestTimeoutError."""
        if not await self.learn(name, Extent.ALL):
            raise RequestTimeoutError(
                f"this leaf's hub did not name the subscribers of {name[:80]!r} within {_ANSWER_S:g} s, so nothing was "
                "sent: try again"
            )

    def changed(self) -> None:
        """Let those that wait look again: a hub has spoken, or is gone."""
        self._waiting.unpark_all()
