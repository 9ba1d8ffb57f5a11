"""Options of a router beside its parameters: scoring, filters, shared limits, traces."""

from collections.abc import Callable
from dataclasses import dataclass

from dep2p.gossipsub.publish_limits import PublishRate
from dep2p.gossipsub.scoring.params import ScoreParams
from dep2p.gossipsub.scoring.peer_gater import GaterParams
from dep2p.types import PeerId

SubscriptionFilter = Callable[[str], bool]
"""Whether peers' subscriptions to a topic are of interest."""

MayRead = Callable[[PeerId, str], bool]
"""Whether a peer may get the messages of a topic or pattern."""

RecordOf = Callable[[PeerId], bytes]
"""The signed peer record of a connected peer; b"" when there is none."""


def no_record(_peer: PeerId) -> bytes:
    """Serve as a `RecordOf` that knows no record."""
    return b""


@dataclass(frozen=True, slots=True, kw_only=True)
class RouterOptions:
    """Options of one router.

    - ``scores``, ``gater``: None turns them off.
    - ``subscription_filter``: None remembers all subscriptions of peers, within the caps for one peer.
    - ``may_read``: None lets every peer read; after a change of its answers, call `Router.review_readers`.
    - ``publish_rate``: shared by the routers of one node; None gives this one its own.
    - ``record_of``: signed records of connected peers, for peer exchange.
    - ``patterns``: names with wildcards are patterns, which match topics; see `dep2p.base.topic_patterns`.
    - ``absent_subscriber_s``: how long `Router.absent_subscribers` names a peer that has disconnected.
    - ``ids_follow_seqnos``: each message id follows from author and seqno alone, so older ids can be kept packed.
    - ``is_leaf``: the node has no meshes, and forwards nothing; see `dep2p.gossipsub.hubs`.
    - ``tracing``: libp2p's trace events among the effects.
    """

    scores: ScoreParams | None = None
    gater: GaterParams | None = None
    subscription_filter: SubscriptionFilter | None = None
    may_read: MayRead | None = None
    publish_rate: PublishRate | None = None
    record_of: RecordOf = no_record
    patterns: bool = False
    absent_subscriber_s: float = 0.0
    ids_follow_seqnos: bool = False
    is_leaf: bool = False
    tracing: bool = False
