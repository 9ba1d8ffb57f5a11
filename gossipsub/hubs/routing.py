"""Who gets a message besides the meshes (docs/spec/pubsub.md §5.3).

An author sends to the hubs that report subscribers whom it does not reach itself. A hub sends to each subscribed
neighbour that no mesh serves, and to the other hubs that have further subscribers. A hub joins no mesh for this, so a
topic costs it nothing between messages.
"""

from collections.abc import Sequence

from dep2p.gossipsub.hubs.meshes import unmeshed
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId


def further_targets(
    core: RouterState, routes: Sequence[TopicState], sender: PeerState | None
) -> dict[PeerId, PeerState]:
    """Return the neighbours that get a received message whether or not they are in a mesh."""
    found: dict[PeerId, PeerState] = {}
    for route in routes:
        if core.is_hub:
            found |= targets_of_hub(core, route, sender)
        elif core.is_leaf and not core.hubs:
            found |= {peer: state for peer, state in route.extra.items() if state.is_leaf}
    return found


def targets_of_hub(core: RouterState, route: TopicState, sender: PeerState | None = None) -> dict[PeerId, PeerState]:
    """Return the subscribed neighbours that no mesh serves, and the other hubs that have further subscribers."""
    if not route.reported and len(route.mesh) == len(route.peers):
        return route.mesh
    lowest = core.thresholds.publish
    found = {
        peer: state
        for peer, state in unmeshed(core, route).items()
        if state.writable and (state.stats.score >= lowest or state.direct)
    }
    source = sender.peer if sender is not None and sender.is_hub else None
    for hub in route.reported:
        if (
            hub != source
            and core.hubs[hub].writable
            and _is_needed(route, hub, source)
            and core.allows(hub, route.name)
        ):
            found[hub] = core.hubs[hub]
    return found


def _is_needed(route: TopicState, hub: PeerId, source: PeerId | None) -> bool:
    """Whether a hub leads to a subscriber that no shorter way reaches. ``source``: the hub that sent the message."""
    served = {} if source is None else route.reported.get(source, {})
    for peer, hops in route.reported[hub].items():
        if peer in route.peers or peer == source or (peer in served and served[peer] <= hops + 1):
            continue
        if not hops or hops == min(route.hops_to(peer).values()):
            return True
    return False


def hubs_for(core: RouterState, route: TopicState, *, reaches_neighbours: bool) -> dict[PeerId, PeerState]:
    """Return the hubs that report subscribers; with ``reaches_neighbours``, only subscribers that are no neighbours."""
    return {
        hub: core.hubs[hub]
        for hub, readers in route.reported.items()
        if core.hubs[hub].writable
        and not (reaches_neighbours and readers.keys() <= route.peers.keys())
        and core.allows(hub, route.name)
    }


def hubs_yet_to_answer(core: RouterState, topic: str) -> dict[PeerId, PeerState]:
    """Return the hubs of a leaf that have not said who subscribes to a topic, and therefore get its messages."""
    return {
        hub: state
        for hub, state in core.hubs.items()
        if state.writable and topic not in state.answered and core.allows(hub, topic)
    }
