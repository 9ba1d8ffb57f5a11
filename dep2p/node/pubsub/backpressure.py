"""Who waits for a full send queue: an author's publish, or on a hub the neighbour that sends the messages.

A hub first stops reading from that neighbour, which delays all of its topics. If the queue stays full, the hub instead
asks it to pause only the slow reader's topic, so that one slow device delays no other (docs/spec/pubsub.md §5.3).
"""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.gossipsub.effects import Lane, Send
from dep2p.gossipsub.params import RPC_OVERHEAD_BYTES
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import PAUSED_MAX, Rpc
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.node.pubsub.rpc_sender import RpcSender
from dep2p.node.pubsub.send_queue import PeerQueue
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

_SPACE_CHECK_S: Final = 0.25
_STALLED_S: Final = 10.0
"""A peer that reads nothing for this many seconds while others wait for it is slow, even if it is the only one."""
_PAUSE_AFTER_S: Final = 1.0
"""A shorter burst is not worth a pause, which lets the author's other topics overtake."""
ROOM_DEADLINE: Final = ContextVar("room_deadline", default=float("inf"))
"""The time from which the task's publishes stop waiting for a peer's full queue, which then drops them."""


class ReadingHolds:
    """Stops reading from all neighbours while a subscription, a recorder or the validation is full."""

    def __init__(self, links: PubSubLinks, on_first: Callable[[], None]) -> None:
        self._links = links
        self._on_first = on_first
        self.by: dict[object, None] = {}
        self.released: trio.lowlevel.ParkingLot = trio.lowlevel.ParkingLot()

    def hold(self, who: object) -> None:
        """Take nothing from any neighbour until `release`."""
        if not self.by:
            self._links.counters["receiving_paused"] += 1
            self._on_first()
        self.by[who] = None
        self._links.is_held = True

    def release(self, who: object) -> None:
        """End the hold of ``who``."""
        self.by.pop(who, None)
        self.released.unpark_all()
        if not self.by and self._links.is_held:
            self._links.is_held = False
            self._links.process_waiting()

    async def wait_until_reading(self) -> None:
        """Wait until no hold is left."""
        await trio.lowlevel.checkpoint()
        while self.by:
            await self.released.park()


class Backpressure:
    """The waits for the send queues of one network."""

    def __init__(self, router: Router, links: PubSubLinks, sender: RpcSender, slow_peer_s: float) -> None:
        self._router = router
        self._links = links
        self._sender = sender
        self._slow_peer_s = slow_peer_s
        self._room = Flag(trio.Event)
        self._paused: dict[PeerId, dict[str, None]] = {}
        """The topics and patterns that this hub has paused at each neighbour."""

    def fits_all(self, size: int) -> bool:
        """Whether every queue would send a message of this size, whatever its topic."""
        for queue in self._links.pressed:
            if queue.parked or not queue.fits(size + RPC_OVERHEAD_BYTES):
                return False
        return True

    def blocks(self, topic: str, size: int) -> bool:
        """Whether `wait_for_space` would wait."""
        return self._links.is_running and not self.fits_all(size) and bool(self._blocking(topic, size, None))

    def space_found(self) -> None:
        """Wake those that wait: a queue has shrunk."""
        self._room.set()

    async def wait_for_space(self, topic: str, size: int | None) -> None:
        """Wait until every peer that would get the message has room, except peers that are too slow."""
        with trio.move_on_at(ROOM_DEADLINE.get()):
            await self._wait_while(partial(self._blocking, topic, size, None))

    def hold_back(self, sender: PeerId, topic: str) -> None:
        """Have a hub slow a neighbour while the queue of a subscriber is half full, as an author would wait for it.

        The other half is for the messages that are on their way.
        """
        if sender not in self._links.held_peers and self._must_hold(sender, topic):
            self._links.hold_during(sender, partial(self._wait_while, partial(self._must_hold, sender, topic)))

    def _must_hold(self, sender: PeerId, topic: str) -> bool:
        """Pause the topic at its sender where that is due, and return whether reading must stop as well."""
        now, must_hold = trio.current_time(), False
        for queue in self._blocking(topic, None, sender):
            if queue.pressed_since_s is None:
                queue.pressed_since_s = now
            is_lasting = queue.parks(topic) or now - queue.pressed_since_s >= _PAUSE_AFTER_S
            for route in self._router.routes_to(queue.peer, topic) if is_lasting else ():
                paused = self._paused.setdefault(sender, {})
                if route not in paused and len(paused) < PAUSED_MAX:
                    paused[route] = None
                    self._tell(sender)
                    self._links.start_soon(partial(self._resume_later, sender, route, topic))
            queue.is_stretched |= is_lasting
            must_hold |= not is_lasting or queue.is_nearly_full
        return must_hold

    async def _resume_later(self, sender: PeerId, route: str, topic: str) -> None:
        await self._wait_while(partial(self._blocking, topic, None, sender))
        del self._paused[sender][route]
        self._tell(sender)
        if not self._paused[sender]:
            del self._paused[sender]

    def _tell(self, sender: PeerId) -> None:
        if self._links.queue_of(sender) is not None:
            self._sender.send(Send((sender,), Rpc(paused=tuple(self._paused[sender])), Lane.CONTROL))

    async def _wait_while(self, is_blocked: Callable[[], object]) -> None:
        counted = False
        while self._links.is_running and is_blocked():
            if not counted:
                counted = True
                self._links.counters["publishes_delayed_full_queue"] += 1
            self._room.clear()
            with trio.move_on_after(_SPACE_CHECK_S):
                await self._room.wait()

    def _blocking(self, topic: str, size: int | None, sender: PeerId | None) -> list[PeerQueue]:
        """Return the queues for which a message must wait; without a size, those that are half full."""
        opening = self._router.opening  # such a stream may never open, so it must not hold up the other subscribers
        peers = (peer for peer in self._router.recipients(topic) if peer != sender and peer not in opening)
        known = map(self._links.queue_of, peers)
        queues, now = [queue for queue in known if queue is not None], trio.current_time()
        blocking: list[PeerQueue] = []
        for queue in queues:
            if queue.parked and queue.parks(topic):
                is_new = now - queue.parked.paused_at_s <= self._slow_peer_s
                if is_new or not _has_idle(queues, topic):
                    blocking.append(queue)
            elif not queue.is_slow and (
                queue.is_pressed if size is None else not queue.fits(size + RPC_OVERHEAD_BYTES)
            ):
                if queue.full_since_s is None:
                    queue.full_since_s = now
                is_stalled = now - max(queue.progress_s, queue.full_since_s) > _STALLED_S
                if is_stalled or (now - queue.full_since_s > self._slow_peer_s and _has_idle(queues, topic)):
                    queue.is_slow, queue.is_stretched = True, False
                    self._links.counters["peers_found_slow"] += 1
                    logger.info("%s is reading messages too slowly: publishes no longer wait for it", queue.peer)
                else:
                    blocking.append(queue)
        return blocking


def _has_idle(queues: list[PeerQueue], topic: str) -> bool:
    return any(not (each.is_slow or each.items or each.parks(topic)) for each in queues)
