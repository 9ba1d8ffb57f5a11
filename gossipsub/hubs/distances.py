"""What a hub tells other hubs: its distance from each subscriber (docs/spec/pubsub.md §5.3).

This is a distance vector with split horizon. Hubs usually all know each other, so when a subscription ends, each still
has the others' stale reports of it. Passing those on would count to infinity. A report of two or more hops therefore
waits a few heartbeats after a way to its subscriber was lost.
"""

from typing import Final

from dep2p.gossipsub.rpc import ReaderReport, ReaderState
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId

HOPS_MAX: Final = 15
HOLD_DOWN_TICKS: Final = 4
_ENDED_MAX: Final = 4_096


class HubDistances:
    """The reports of one hub to the others."""

    __slots__ = ("_core", "_ended", "held")

    def __init__(self, core: RouterState) -> None:
        self._core = core
        self.held: dict[tuple[str, PeerId], int] = {}
        """The subscriptions that have lost a route, each with the tick at which its hold-down time ends."""
        self._ended: dict[tuple[str, PeerId], list[PeerId]] = {}
        """The hubs that were told of each recent unsubscription. A stopping member unsubscribes before it is absent."""

    def snapshot(self, hub: PeerState) -> tuple[ReaderReport, ...]:
        """Return all that another hub is to know."""
        core = self._core
        hub.told_hops = {}
        parts: dict[tuple[str, int], dict[PeerId, ReaderState]] = {}
        for name, topic in core.topics.items():
            for peer in topic.readers() if core.allows(core.own, name) else ():
                if (hops := self._due(topic, peer, hub)) is not None:
                    hub.told_hops[name, peer] = hops
                    parts.setdefault((name, hops), {})[peer] = ReaderState.PRESENT
        return tuple([ReaderReport(name, tuple(part.items()), hops=hops) for (name, hops), part in parts.items()])

    def changed(self, name: str, peer: PeerId, reading: ReaderState) -> None:
        """Tell the other hubs what follows from a new way to a subscriber, or from the loss of one."""
        core, key, topic = self._core, (name, peer), self._core.topics.get(name)
        if not (core.is_hub and core.hubs and core.allows(core.own, name)):
            return
        if reading is not ReaderState.PRESENT and topic is not None and topic.ways_to(peer) and len(core.hubs) > 1:
            self.held[key] = core.tick + HOLD_DOWN_TICKS
        ended = self._ended.pop(key, []) if reading is ReaderState.ABSENT else []
        for hub in core.hubs.values():
            hops = None if topic is None else self._due(topic, peer, hub)
            told = hub.told_hops.pop(key, None)
            if hops is not None:
                hub.told_hops[key] = hops
                if told == 0 and hops and reading is not ReaderState.PRESENT:
                    # The remaining way may be another hub's stale report. Only this hub knows whether the subscriber
                    # has unsubscribed or is absent, and without that word the others would take it for absent.
                    self._tell(hub, key, reading, 0)
                if hops != told:
                    self._tell(hub, key, ReaderState.PRESENT, hops)
            elif told is not None or hub.peer in ended:
                self._tell(hub, key, reading if reading is ReaderState.ENDED else ReaderState.ABSENT, told or 0)

    def _tell(self, hub: PeerState, key: tuple[str, PeerId], reading: ReaderState, hops: int) -> None:
        if hub.writable:
            report = ReaderReport(key[0], ((key[1], reading),), hops=hops)
            self._core.out.reports.setdefault(hub.peer, []).append(report)
        if reading is ReaderState.ENDED and hub.peer not in self._ended.setdefault(key, []):
            self._ended[key].append(hub.peer)
            if len(self._ended) > _ENDED_MAX:
                del self._ended[next(iter(self._ended))]

    def end_holds(self) -> None:
        """Report the multi-hop routes whose hold-down time is over. Runs at the heartbeat."""
        for key in [key for key, tick in self.held.items() if tick <= self._core.tick]:
            del self.held[key]
            self.changed(*key, ReaderState.PRESENT)

    def _due(self, topic: TopicState, peer: PeerId, hub: PeerState) -> int | None:
        """Return the hops with which a subscriber is to be reported to a hub, or None if it is not."""
        if peer == hub.peer:
            return None
        if peer in topic.peers:
            return 0
        ways, key = topic.hops_to(peer), (topic.name, peer)
        its_own = ways.pop(hub.peer, HOPS_MAX)
        nearest = min(ways.values(), default=HOPS_MAX)
        if nearest and (its_own <= nearest or (key in self.held and hub.told_hops.get(key, 0) <= nearest)):
            return None
        return nearest + 1 if nearest < HOPS_MAX else None
