"""What a hub tells its neighbours about subscribers: all at first, and then each change.

Full members hear of all subscribers, and other hubs also of their distances. A leaf hears only of the topics that it
watches, and normally of a few subscribers of each, so its traffic does not grow with the realm.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import Final

from dep2p.base.topic_patterns import has_wildcard, matches
from dep2p.gossipsub.hubs.distances import HubDistances
from dep2p.gossipsub.rpc import Extent, ReaderReport, ReaderState, Watch
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId

SAMPLE_SIZE: Final = 8
WATCHES_MAX: Final = 1_024
"""Topics that one leaf watches."""


class _WatchedTopic:
    """A topic or pattern that leaves watch."""

    __slots__ = ("leaves", "sample")

    def __init__(self) -> None:
        self.leaves: dict[Extent, dict[PeerId, None]] = {Extent.SAMPLE: {}, Extent.ALL: {}}
        self.sample: dict[PeerId, None] = {}
        """Shared by the leaves, and changed only when one of its subscribers goes."""


class HubReports:
    """The hub's end. It does nothing on a node that is no hub."""

    __slots__ = ("_core", "_names", "_watched", "distances")

    def __init__(self, core: RouterState) -> None:
        self._core = core
        self.distances: HubDistances = HubDistances(core)
        self._watched: dict[str, _WatchedTopic] = {}
        self._names: list[str] = []
        """Those of `_watched` in order, so that a pattern is compared only with names that begin as it does."""

    def snapshot(self, state: PeerState, now: float) -> tuple[ReaderReport, ...]:
        """Return all that a neighbour is to know."""
        core = self._core
        if not core.is_hub or state.role is None:
            return ()
        if state.is_leaf:
            return tuple([self._answer(state.peer, *watch, now) for watch in state.watches.items()])
        if state.is_hub:
            return self.distances.snapshot(state)
        found: list[ReaderReport] = []
        for topic in core.topics.values():
            readers = {peer: ReaderState.PRESENT for peer in topic.readers() if peer != state.peer}
            if readers and core.allows(core.own, topic.name):
                found.append(ReaderReport(topic.name, tuple(readers.items())))
        return tuple(found)

    def changed(self, name: str, peer: PeerId, reading: ReaderState) -> None:
        """Report a change of a subscription: a neighbour's, one that another hub reports, or this node's own."""
        core = self._core
        if not core.is_hub or not core.allows(core.own, name):
            return
        if peer != core.own:  # all but leaves hear of those in the usual way
            topic = core.topics.get(name)
            if (0 if topic is None else topic.ways_to(peer)) == (reading is ReaderState.PRESENT):
                told = [other for other, state in core.full_members.items() if other != peer and not state.is_hub]
                self._tell(told, ReaderReport(name, ((peer, reading),)))
            self.distances.changed(name, peer, reading)
        for each in self._watched_under(name):
            if reading is ReaderState.PRESENT or not self._reads(peer, each):
                self._tell_leaves(each, peer, reading)

    def on_watches(self, state: PeerState, watches: Iterable[Watch], now: float) -> None:
        """Begin, change or end watches of a leaf, and answer each that goes on."""
        core = self._core
        for watch in watches if core.is_hub and state.is_leaf else ():
            name = watch.topic
            self._end_watch(state, name)
            if watch.extent is Extent.NONE:
                continue
            if len(state.watches) >= WATCHES_MAX:
                core.count("drop: subscription over the cap")
                continue
            if name not in self._watched:
                self._watched[name] = _WatchedTopic()
                insort(self._names, name)
                self._fill_sample(name)
            self._watched[name].leaves[watch.extent][state.peer] = None
            state.watches[name] = watch.extent
            self._tell((state.peer,), self._answer(state.peer, name, watch.extent, now))

    def end_watches(self, state: PeerState) -> None:
        """End all watches of a leaf."""
        for name in list(state.watches):
            self._end_watch(state, name)

    def resample(self) -> None:
        """Choose all samples again, after a change of this hub's rights."""
        for name, watched in self._watched.items():
            watched.sample.clear()
            self._fill_sample(name)

    def _end_watch(self, state: PeerState, name: str) -> None:
        extent = state.watches.pop(name, None)
        if extent is not None:
            leaves = self._watched[name].leaves
            del leaves[extent][state.peer]
            if not any(leaves.values()):
                del self._watched[name], self._names[bisect_left(self._names, name)]

    def _answer(self, leaf: PeerId, name: str, extent: Extent, now: float) -> ReaderReport:
        if extent is Extent.SAMPLE:
            readers = dict.fromkeys(self._watched[name].sample, ReaderState.PRESENT)
        else:
            readers = dict.fromkeys(self._core.absent.of(name, now), ReaderState.ABSENT)
            if self._core.expects_reader(name):
                readers[self._core.own] = ReaderState.ABSENT
            readers |= dict.fromkeys(self._readers(name), ReaderState.PRESENT)
        readers.pop(leaf, None)
        return ReaderReport(name, tuple(readers.items()), extent)

    def _tell_leaves(self, name: str, peer: PeerId, reading: ReaderState) -> None:
        watched = self._watched[name]
        change = [(peer, reading)]
        self._tell(watched.leaves[Extent.ALL], ReaderReport(name, tuple(change)))
        if reading is ReaderState.PRESENT or peer not in watched.sample:
            change.clear()
        else:
            del watched.sample[peer]
        if change := [(each, ReaderState.PRESENT) for each in self._fill_sample(name)] + change:
            self._tell(watched.leaves[Extent.SAMPLE], ReaderReport(name, tuple(change)))

    def _fill_sample(self, name: str) -> list[PeerId]:
        """Return the subscribers that were added."""
        sample = self._watched[name].sample
        before = len(sample)
        for peer in self._readers(name):
            if len(sample) >= SAMPLE_SIZE:
                break
            sample[peer] = None
        return list(sample)[before:]

    def _routes(self, name: str) -> list[TopicState]:
        core = self._core
        return [route for route in core.routes_or_pattern(name) if core.allows(core.own, route.name)]

    def _readers(self, name: str) -> Iterator[PeerId]:
        for route in self._routes(name):
            if route.joined:
                yield self._core.own
            yield from route.readers()

    def _reads(self, peer: PeerId, name: str) -> bool:
        return any(route.joined if peer == self._core.own else route.ways_to(peer) for route in self._routes(name))

    def _watched_under(self, route: str) -> Iterator[str]:
        if route in self._watched:
            yield route
        if has_wildcard(route):
            names, prefix = self._names, route.replace(">", "*").partition("*")[0]
            for index in range(bisect_left(names, prefix), len(names)):
                if not names[index].startswith(prefix):
                    break
                if matches(route, names[index]) and not has_wildcard(names[index]):
                    yield names[index]

    def _tell(self, peers: Iterable[PeerId], report: ReaderReport) -> None:
        core = self._core
        for peer in peers:
            if core.peers[peer].writable:
                core.out.reports.setdefault(peer, []).append(report)
