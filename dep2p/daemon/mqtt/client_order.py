"""Keeps a client's messages in one order between sites, whatever their QoS.

While a reachable member still lacks a client's message, or any will, the client's
messages of QoS 0 follow through the log.
In the other direction, a message in the log names the last one in gossip, and its receiver waits for that.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.node.delivery.log.entry import LogEntry
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId

_CLIENTS_MIN: Final = 1_024
_IN_GOSSIP_S: Final = 60.0
"""How long a message may be on its way in gossip."""
_WAIT_S: Final = 2.0
_OVERTAKEN_MAX: Final = 65_536


class ClientOrder:
    """The last number of each client in each lane. The client of wills is the empty string."""

    def __init__(self, own: PeerId, is_reachable: Callable[[PeerId], bool], stored: Iterable[PeerSender]) -> None:
        """``stored``: the lanes with clients' messages of an earlier run. All clients follow those."""
        self._own = own
        self._is_reachable = is_reachable
        self._last: dict[str, dict[PeerSender, int]] = {
            "": {each: each.last_topic_number for each in stored if each.peer != own}
        }
        self._prune_at = _CLIENTS_MIN
        self.gossiped: dict[str, tuple[float, dict[PeerId, int]]] = {}
        """When each client last used gossip, and the seqno of its last message there for each site. Oldest first."""

    def note_gossip(self, client: str, seqnos: Mapping[PeerId, int]) -> None:
        """Note messages that have gone by gossip. A will follows those of all clients."""
        now = trio.current_time()
        for each in (client, ""):
            self.gossiped[each] = now, {**self.gossiped.pop(each, (now, seqnos))[1], **seqnos}
        while self.gossiped[oldest := next(iter(self.gossiped))][0] < now - _IN_GOSSIP_S:
            del self.gossiped[oldest]

    def take_predecessors(self, client: str, readers: Iterable[PeerId]) -> dict[PeerId, int]:
        """Return what the next message in the log of a client in `gossiped` must not overtake."""
        at_s, seqnos = self.gossiped[client]
        if not seqnos or at_s < trio.current_time() - _IN_GOSSIP_S:
            del self.gossiped[client]
            return {}
        return {peer: seqnos.pop(peer) for peer in readers if peer in seqnos}

    def note(self, client: str, entry: LogEntry) -> None:
        """Note a message that was appended."""
        if len(self._last) >= self._prune_at:
            for each in list(self._last):
                self._waiting_lanes(each)
            self._prune_at = 2 * len(self._last) + _CLIENTS_MIN
        for lane, receipt in entry.kept:
            if lane.peer != self._own:
                self._last.setdefault(client, {})[lane] = receipt.number

    def must_follow(self, client: str, subscribers: Callable[[], Collection[PeerId]]) -> bool:
        """Whether a message in gossip could overtake an earlier one. Hubs may reach ``subscribers`` that seem down."""
        return any(self._is_reachable(lane.peer) or lane.peer in subscribers() for lane in self.lanes_ahead(client))

    def lanes_ahead(self, client: str) -> list[PeerSender]:
        """Return the lanes in which a message of this client, or any will, still waits."""
        return [*self._waiting_lanes(client), *self._waiting_lanes("")] if self._last else []

    def _waiting_lanes(self, client: str) -> dict[PeerSender, int]:
        if waiting := {
            lane: number for lane, number in self._last.pop(client, {}).items() if lane.core.settled < number
        }:
            self._last[client] = waiting
        return waiting


class GossipWait:
    """The receiver's side. A message of QoS 0 that is too late is dropped rather than delivered out of order."""

    def __init__(self) -> None:
        self._heard: dict[PeerId | None, int] = {}
        self._waiting = WaitQueue()
        self.overtaken: dict[tuple[PeerId | None, int], tuple[int, float]] = {}
        """The seqno that was given up and when, by site and hash of the client id. Oldest first."""

    def hear(self, seqnos: Mapping[PeerId | None, int]) -> None:
        """Note the latest messages of some sites."""
        for site, seqno in seqnos.items():
            self._heard[site] = max(seqno, self._heard.get(site, 0))
        self._waiting.wake_all()

    async def wait(self, site: PeerId, seqno: int, headers: MessageHeaders, since_s: float) -> None:
        """Wait for the predecessor of a message that was published at ``since_s``."""
        with trio.move_on_at(since_s + _WAIT_S):
            while self._heard.get(site, 0) < seqno:
                await self._waiting.wait()
            return
        self.overtaken.pop(key := _client_key(site, headers), None)
        self.overtaken[key] = seqno, trio.current_time()
        if len(self.overtaken) > _OVERTAKEN_MAX:
            del self.overtaken[next(iter(self.overtaken))]

    def is_overtaken(self, message: TopicMessage) -> bool:
        """Whether a later message of the same client was delivered already."""
        seqno, at_s = self.overtaken.get(key := _client_key(message.sender, message.headers), (-1, 0.0))
        if at_s < trio.current_time() - _IN_GOSSIP_S:
            self.overtaken.pop(key, None)
            return False
        return (message.seqno or 0) <= seqno


def _client_key(site: PeerId | None, headers: MessageHeaders) -> tuple[PeerId | None, int]:
    return site, hash(str(headers.own.get(OwnHeader.MQTT_CLIENT)))
