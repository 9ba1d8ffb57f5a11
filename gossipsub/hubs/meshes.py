"""How hubs leave a busy topic to its mesh (docs/spec/pubsub.md §5.3).

The subscribers of a busy topic connect to each other, and report their meshes to their hubs. Having a mesh is not
enough to be left out: two sites may each have their own, with only hubs between them. So a hub finds the connected
groups in the reports, and sends to a few members of each.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dep2p.gossipsub.effects import MeshesInUse
from dep2p.gossipsub.rpc import ReaderReport, ReaderState
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId

BUSY_S: Final = 300.0
"""A topic is busy from its second message until it has had none for this long."""
_REMINDER_S: Final = 2.0
_REPORTED_PEERS_MAX: Final = 16
_ENTRANCES_MIN: Final = 2


@dataclass(slots=True)
class _Traffic:
    heartbeats: int = 0
    last_s: float = 0.0


class BusyMeshes:
    """The subscriber's end: notices the topics with traffic, and reports their meshes."""

    __slots__ = ("_carried_until", "_core", "_remind_at", "_traffic")

    def __init__(self, core: RouterState) -> None:
        self._core = core
        self._traffic: dict[str, _Traffic] = {}
        self._remind_at = 0.0
        self._carried_until: dict[str, int] = {}
        """The heartbeat until which each route counts as having a message that is not in the cache."""

    def note_traffic(self, routes: Iterable[TopicState]) -> None:
        """Count a message that the log carries along these routes."""
        for route in routes:
            self._carried_until[route.name] = self._core.tick + self._core.params.mcache_gossip_windows

    def tend(self, now: float) -> None:
        """Do the work of a heartbeat."""
        core = self._core
        self._carried_until = {name: tick for name, tick in self._carried_until.items() if tick >= core.tick}
        if core.is_leaf or not (core.hubs or self._traffic):
            return
        before, self._traffic = self._traffic, {}
        active: list[str] = []
        for name, topic in core.tended.items():
            traffic = before.get(name)
            if traffic is not None and now - traffic.last_s > BUSY_S:
                traffic = None
            is_shared = (topic.reported or topic.mesh) if topic.joined else topic.fanout and core.is_flooded(topic)
            if is_shared and (core.mcache.has_gossip(name) or name in self._carried_until):
                traffic = traffic or _Traffic()
                traffic.heartbeats, traffic.last_s = traffic.heartbeats + 1, now
                if traffic.heartbeats > core.params.mcache_gossip_windows:  # one message stays for that many
                    active.append(name)
            if traffic is not None:
                self._traffic[name] = traffic
        for hub in () if core.is_hub else core.hubs.values():
            for name in dict.fromkeys((*hub.told_meshes, *active)) if hub.writable else ():
                self._report(hub, core.topics[name])
        if active and now >= self._remind_at:
            self._remind_at = now + _REMINDER_S
            core.out.effects.append(MeshesInUse(tuple(active)))

    def _report(self, hub: PeerState, topic: TopicState) -> None:
        core = self._core
        is_crowd = len(topic.reported.get(hub.peer, ())) >= core.params.d_hi
        mesh = tuple([peer for peer in topic.mesh if peer not in core.hubs][:_REPORTED_PEERS_MAX]) if is_crowd else ()
        if mesh != hub.told_meshes.pop(topic.name, ()):
            report = ReaderReport(topic.name, tuple([(peer, ReaderState.PRESENT) for peer in mesh]))
            core.out.reports.setdefault(hub.peer, []).append(report)
        if mesh:
            hub.told_meshes[topic.name] = mesh


def take_meshes(member: PeerState, reports: Iterable[ReaderReport]) -> None:
    """Take the reports of a full member that is no hub."""
    for report in reports:
        if (topic := member.topics.get(report.topic)) is not None:
            member.meshes[topic.name] = tuple([peer for peer, _ in report.readers[:_REPORTED_PEERS_MAX]])
            topic.unmeshed = None


def forget_meshes(member: PeerState) -> None:
    """Forget the meshes that a neighbour has reported."""
    for name in member.meshes:
        member.topics[name].unmeshed = None
    member.meshes.clear()


def unmeshed(core: RouterState, topic: TopicState) -> dict[PeerId, PeerState]:
    """Return the subscribed neighbours to which a hub must send: all but those that get messages from these."""
    if topic.unmeshed is None:
        spared = _fed_by_others(core, topic)
        topic.fed_by_others = tuple(peer for peer in spared if peer in topic.mesh)
        topic.unmeshed = topic.peers
        if spared:
            others = {peer: state for peer, state in topic.peers.items() if peer not in spared or state.direct}
            topic.unmeshed = topic.mesh | others
    return topic.unmeshed


def spare_mesh_peers(core: RouterState, routes: Iterable[TopicState]) -> list[PeerId]:
    """Return the members of a hub's own meshes that no route of a message needs. Hubs and direct peers are needed."""
    spare, needed = dict[PeerId, None](), set[PeerId]()
    for route in routes:
        for peer, state in unmeshed(core, route).items():
            if peer in route.fed_by_others and not (state.is_hub or state.direct):
                spare[peer] = None
            else:
                needed.add(peer)
    return [peer for peer in spare if peer not in needed]


def spare_peers_of_author(core: RouterState, routes: Sequence[TopicState]) -> list[PeerId]:
    """Return the mesh members that an author may skip, because `d_lo` others feed each route that they subscribe to."""
    spare = {
        route.name: [peer for peer, state in route.mesh.items() if not state.is_hub][core.params.d_lo :]
        for route in routes
    }
    return [
        peer
        for peers in spare.values()
        for peer in peers
        if all(peer in spare[route.name] for route in routes if peer in route.peers)
    ]


def _fed_by_others(core: RouterState, topic: TopicState) -> dict[PeerId, None]:
    """Return the neighbours of a hub that get its messages through a few other members of their mesh."""
    found: dict[PeerId, None] = {}
    for group in _groups(topic):
        # The order differs for each hub, so that they feed different members.
        group.sort(key=lambda peer: (peer not in topic.mesh, zlib.crc32(f"{core.own}{peer}".encode())))
        fed = group[max(_ENTRANCES_MIN, core.params.d_lo) :]
        # A member with one feeder would have only gossip from that one's silent death until it is noticed.
        found |= {peer: None for peer in fed if len(topic.peers[peer].meshes[topic.name]) > 1}
    return found


def _groups(topic: TopicState) -> Iterator[list[PeerId]]:
    """Yield the sets of neighbours that are connected by mesh links which both ends report."""
    left = {peer: mesh for peer, each in topic.peers.items() if each.writable and (mesh := each.meshes.get(topic.name))}
    while left:
        group = [left.popitem()]
        for peer, mesh in group:
            group.extend((other, left.pop(other)) for other in mesh if peer in left.get(other, ()))
        yield [peer for peer, _ in group]
