"""The description of one pub/sub network: a realm's, or the public one."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Protocol

from dep2p.base.limits import Limits
from dep2p.gossipsub.options import RouterOptions
from dep2p.gossipsub.params import GossipParams
from dep2p.node.pubsub.peers import Neighbours
from dep2p.node.pubsub.wire_formats import Wire
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.fairness import Fairness
from dep2p.types import PeerId, RealmId


def within_limits(params: GossipParams, limits: Limits) -> GossipParams:
    """Let a node ask for no more at once than it can judge at once: peers are held back at half of that, and an answer
    that is being read may bring the other half."""
    return replace(
        params, iwant_ids_per_rpc_max=min(params.iwant_ids_per_rpc_max, max(1, limits.pubsub_validating_max // 2))
    )


class HubLink(Protocol):
    """This node's link to the rest of its realm; see `Topology`."""

    def expects_hub(self) -> bool: ...
    def is_leaf_peer(self, peer: PeerId) -> bool: ...
    def timeout_s(self, usual_s: float, round_trips: int, peer: PeerId | None = None) -> float: ...


class NoHubLink:
    """The `HubLink` of a network without hubs."""

    def expects_hub(self) -> bool:
        return False

    def is_leaf_peer(self, peer: PeerId) -> bool:
        return False

    def timeout_s(self, usual_s: float, round_trips: int, peer: PeerId | None = None) -> float:
        return usual_s


@dataclass(frozen=True, slots=True, kw_only=True)
class PubSubNetwork:
    """One network: its neighbours, its wire and its rules.

    ``realm_id``: None for the public network. In ``options``, ``publish_rate`` is shared with the node's other
    networks, ``tracing`` keeps the router's events, and `PubSub` sets ``record_of``.
    """

    neighbours: Neighbours
    wire: Wire
    params: GossipParams
    realm_id: RealmId | None = None
    options: RouterOptions = field(default_factory=RouterOptions)
    fairness: Fairness = field(default_factory=Fairness)
    """Turns of the node's members; all peers of the public network take one member's turns together."""
    first_seqno: int = 0
    """The seqno at which publishes begin; 0: the clock's nanoseconds."""
    gate: RealmGate | None = None
    """The realm, for its rights and keys; None on the public network."""
    want_certificates: Callable[[Iterable[PeerId]], None] = lambda _authors: None
    """Has a leaf fetch the certificates of authors that it does not know."""
    knows_certificate: Callable[[PeerId], bool] = lambda _author: True
    """False while a leaf's hub has not answered that."""
    uplink: HubLink = field(default_factory=NoHubLink)
