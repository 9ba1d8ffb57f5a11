"""Pub/sub of a node: one network per realm, and the public one."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from dep2p.base.limits import Limits
from dep2p.base.seams import entropy, time
from dep2p.calls.credentials import Realm
from dep2p.errors import NotInRealmError
from dep2p.gossipsub.options import RouterOptions
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX, GossipParams
from dep2p.gossipsub.publish_limits import PublishRate
from dep2p.gossipsub.scoring.params import ScoreParams, standard_scores
from dep2p.gossipsub.subscriptions import PATTERNS_PER_PEER_MAX
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.node.pubsub.network import NoHubLink, PubSubNetwork
from dep2p.node.pubsub.peers import Neighbours, PublicNeighbours, RealmNeighbours
from dep2p.node.pubsub.service import PubSub, params_from
from dep2p.node.pubsub.wire_formats import PublicPubSub, PublicWire, RealmWire, Wire
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.realm.membership import Membership
from dep2p.types import PeerId
lazy from dep2p.node.pubsub.json_tracer import TraceFile

_STANDARD: Final = GossipParams()


class PubSubs:
    """Makes the pub/sub networks of one node, all with the same settings."""

    def __init__(
        self,
        host: Host,
        identity: Identity,
        limits: Limits,
        params: GossipParams | None,
        scores: ScoreParams | None,
        *,
        tracing: bool,
        fairness: Fairness,
    ) -> None:
        self._host = host
        self._identity = identity
        self._limits = limits
        self._params = self._with_topic_limit(params or params_from(limits))
        # Members may be in more topics than strangers.
        per_member = ANNOUNCED_TOPICS_MAX + PATTERNS_PER_PEER_MAX
        self._realm_params = self._params
        if self._params.topics_per_peer_max == _STANDARD.topics_per_peer_max:
            self._realm_params = replace(self._realm_params, topics_per_peer_max=per_member)
        if self._params.topic_bytes_per_peer_max == _STANDARD.topic_bytes_per_peer_max:
            self._realm_params = replace(self._realm_params, topic_bytes_per_peer_max=16_777_216)
        # One limit for the node, however many realms it is in.
        self._rate = PublishRate(self._params.publish_rate_per_s, self._params.publish_burst, trio.current_time())
        self._scores = scores or standard_scores()
        # Any number of members may share the address of one NAT.
        self._realm_scores = scores or replace(self._scores, colocation_weight=0.0)
        self._tracing = tracing
        self._fairness = fairness
        self._first_seqno = 0
        self._joins: Counter[str] = Counter()
        self._trace_file: TraceFile | None = None
        self._rng = entropy.rng()
        self.public: list[PubSub] = []
        """The public network, when it is on."""

    def _with_topic_limit(self, params: GossipParams) -> GossipParams:
        """Return parameters with the node's limit on topics, unless they set their own."""
        if params.topics_max != _STANDARD.topics_max:
            return params
        return replace(params, topics_max=self._limits.pubsub_topics_max)

    async def start(
        self, nursery: trio.Nursery, public: bool | PublicPubSub, trace_json: Path | None, first_seqno: int
    ) -> None:
        """Start the trace file and the public network, where wanted. Raises ``OSError`` for the file."""
        self._first_seqno = first_seqno
        if trace_json is not None:
            self._tracing = True
            self._trace_file = TraceFile(trace_json, self._identity.peer_id)
            await nursery.start(self._trace_file.run)
        if public:
            options = PublicPubSub() if public is True else public
            params = self._with_topic_limit(options.params or self._params)
            wire = PublicWire(self._identity, options, params)
            self.public.append(self._make(PublicNeighbours(self._host), wire, params, None, options))
            await nursery.start(self.public[0].run)

    def of_realm(self, realm: Realm, membership: Membership) -> PubSub:
        """Make the pub/sub of a realm that the node is joining."""
        wire = RealmWire(self._identity, realm.psk, realm.realm_id, self._params)
        return self._make(RealmNeighbours(self._host, membership), wire, self._realm_params, membership)

    def _make(
        self,
        neighbours: Neighbours,
        wire: Wire,
        params: GossipParams,
        membership: Membership | None,
        public: PublicPubSub | None = None,
    ) -> PubSub:
        options = RouterOptions(
            scores=self._realm_scores if public is None else public.scores or self._scores,
            gater=None if public is None else public.gater,
            subscription_filter=None if public is None else public.subscription_filter,
            publish_rate=self._rate if public is None or public.params is None else None,
            patterns=membership is not None,
            absent_subscriber_s=0.0 if membership is None else self._limits.pubsub_absent_subscriber_s,
            ids_follow_seqnos=membership is not None,
            is_leaf=membership is not None and membership.topology.is_leaf,
            tracing=self._tracing,
        )
        network = "" if membership is None else membership.realm_id
        first_seqno = self._first_seqno + (self._joins[network] << 32)  # a realm may be left and joined again
        # A message's id does not name its realm, so realms start apart. The bound keeps later joins and runs higher.
        first_seqno += (time.time_ns() - self._first_seqno) % (1 << 31)
        self._joins[network] += 1
        pubsub = PubSub(
            self._host,
            self._identity,
            self._limits,
            PubSubNetwork(
                neighbours=neighbours,
                wire=wire,
                params=params,
                realm_id=None if membership is None else membership.realm_id,
                gate=membership,
                want_certificates=(lambda _authors: None) if membership is None else membership.admission.want,
                knows_certificate=(lambda _author: True) if membership is None else membership.admission.knows,
                uplink=NoHubLink() if membership is None else membership.topology,
                options=options,
                fairness=self._fairness,
                first_seqno=first_seqno,
            ),
            rng=self._rng,
        )
        if self._trace_file is not None and pubsub.traces is not None:
            self._trace_file.add(pubsub.traces)
        return pubsub

    def block_in_public(self, peer: PeerId, since_s: float | None) -> None:
        """Take no messages of a blocked author on the public network. With None for the time, take them again."""
        for public in self.public:
            public.block(peer, since_s is not None)

    def of_public(self) -> PubSub:
        """The pub/sub of the public network. Raises NotInRealmError when the node has none."""
        if not self.public:
            raise NotInRealmError("public pub/sub is off: open the node with public_pubsub=True")
        return self.public[0]

    def own_counters(self) -> dict[str, int]:
        """Return the counters that belong to no realm."""
        counts = {f"public_pubsub_{name}": count for public in self.public for name, count in public.counters().items()}
        if self._trace_file is not None:
            counts.update({f"pubsub_{name}": count for name, count in self._trace_file.counters.items()})
        return counts
