"""The subscribers that hubs report to this node, and the topics about which a leaf asks them."""

from collections.abc import Callable, Iterable
from typing import Final

from dep2p.base.token_bucket import TokenBucket
from dep2p.gossipsub.effects import Lane
from dep2p.gossipsub.hubs.reports import WATCHES_MAX, HubReports
from dep2p.gossipsub.rpc import Extent, ReaderReport, ReaderState, Rpc, Watch
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId

_ENTRY_BYTES: Final = 128
"""What a reported subscriber counts against `topic_bytes_per_peer_max`, besides the name of its topic."""
_AHEAD_PER_S: Final = 32.0
_AHEAD_BURST: Final = 768
"""The watches that nobody waits for stay well within the rate at which a hub takes questions."""


class Distant:
    """The receiving end of `HubReports`."""

    __slots__ = ("_ahead", "_core", "_on_reachable", "_reports", "watches")

    def __init__(
        self, core: RouterState, reports: HubReports, on_reachable: Callable[[TopicState, float], None]
    ) -> None:
        self._core = core
        self._reports = reports
        self._on_reachable = on_reachable
        self._ahead = TokenBucket(_AHEAD_PER_S, _AHEAD_BURST)
        self.watches: dict[str, Extent] = {}
        """What this leaf watches, the least recently used first."""

    def watch(self, name: str, extent: Extent, now: float) -> None:
        """Ask the hubs of this leaf who subscribes, unless they were asked already."""
        core, before = self._core, self.watches.pop(name, Extent.NONE)
        self.watches[name] = max(before, extent)
        if extent <= before:
            return
        said = [Watch(name, extent)]
        if len(self.watches) > WATCHES_MAX:
            oldest = next(iter(self.watches))
            del self.watches[oldest]
            said.insert(0, Watch(oldest, Extent.NONE))
            for hub in core.hubs.values():
                self._forget_topic(hub, oldest, None, now)
        if hubs := tuple([peer for peer, hub in core.hubs.items() if hub.writable]):
            core.out.send(hubs, Rpc(watches=tuple(said)), Lane.CONTROL)

    def watch_ahead(self, name: str, now: float) -> None:
        """Watch a topic that was just joined, unless many were. A publish to it then asks for itself."""
        if name in self.watches or not self._ahead.take(now):
            self.watch(name, Extent.SAMPLE, now)

    def on_reports(self, hub: PeerState, reports: Iterable[ReaderReport], now: float) -> None:
        """Take what a hub says."""
        core = self._core
        for report in reports if hub.is_hub else ():
            name = report.topic
            if core.is_leaf and name not in self.watches:
                continue
            if core.is_leaf and report.answers:
                hub.answered[name] = report.answers
            for peer, reading in report.readers:
                if peer == core.own:
                    continue
                if reading is ReaderState.PRESENT:
                    self._add(hub, name, peer, report.hops, now)
                    continue
                self._remove(hub, name, peer, reading, now)
                if report.answers and reading is ReaderState.ABSENT and peer == hub.peer:  # it has just restarted
                    core.absent.expect_back(peer, (name,), now)
            if name in hub.reported and hub.writable:
                self._on_reachable(hub.reported[name], now)

    def start_over(self, hub: PeerState, now: float) -> None:
        """Forget the answers of a hub that this leaf greets again: the hub drops its watches then."""
        for name in list(hub.answered):
            self._forget_topic(hub, name, None, now)

    def forget(self, hub: PeerState, now: float) -> None:
        """Forget what a hub has said. Its subscribers are expected back, through it or another hub."""
        for name in list(hub.reported):
            self._forget_topic(hub, name, ReaderState.ABSENT, now)
        hub.answered.clear()

    def _forget_topic(self, hub: PeerState, name: str, reading: ReaderState | None, now: float) -> None:
        hub.answered.pop(name, None)
        if name in hub.reported:
            for peer in list(hub.reported[name].reported[hub.peer]):
                self._remove(hub, name, peer, reading, now)

    def _add(self, hub: PeerState, name: str, peer: PeerId, hops: int, now: float) -> None:
        core = self._core
        if hub.reported_bytes >= core.params.topic_bytes_per_peer_max:
            core.count("drop: subscription over the cap")
            return
        topic = hub.reported[name] = core.topic(name)
        readers = topic.reported.setdefault(hub.peer, {})
        before, readers[peer] = readers.get(peer), hops
        if before is None:
            hub.reported_bytes += len(name) + _ENTRY_BYTES
            core.absent.peer_up(peer, now)
            core.absent.forget(peer, name)
            core.readers_version += 1
            self._reports.changed(name, peer, ReaderState.PRESENT)
        elif hops != before:
            self._reports.distances.changed(name, peer, ReaderState.PRESENT if hops < before else ReaderState.ABSENT)

    def _remove(self, hub: PeerState, name: str, peer: PeerId, reading: ReaderState | None, now: float) -> None:
        """``reading``: None if nothing has happened to the subscriber itself."""
        core, topic = self._core, self._core.topics.get(name)
        readers = {} if topic is None else topic.reported.get(hub.peer, {})
        if (was_present := peer in readers) and topic is not None:
            del readers[peer]
            hub.reported_bytes -= len(name) + _ENTRY_BYTES
            core.readers_version += 1
            if not readers:
                del topic.reported[hub.peer], hub.reported[name]
                core.release(topic)
        if reading is None:
            return
        if reading is ReaderState.ENDED:
            core.absent.forget(peer, name)
        elif topic is None or not topic.ways_to(peer):
            if peer not in core.peers:
                core.absent.peer_down(peer, (name,), now)
            elif was_present and peer != hub.peer:  # this node has met its next run before the hub has
                core.absent.expect_back(peer, (name,), now)
        self._reports.changed(name, peer, reading)
