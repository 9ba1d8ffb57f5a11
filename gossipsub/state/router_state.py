"""The state that the router's parts share: peers, topics, caches, counters.

`RouterState` holds a `PeerState` for each connected peer, and a `TopicState` for each topic or pattern in use. A
*route* of a message is its topic, or a pattern that matches it. The other modules of the router change these fields
directly.

A peer is in one of these states:

- *Connected*: it is in `peers` and `by_identity`. Its subscriptions count, but nothing can be sent to it.
- *Opening* (`writable`, and in `opening`): RPCs are queued for it, although its stream may still fail.
- *Writable*: this node's stream to it is open. If that stream is lost, the peer is only connected again.

A topic is in one of these:

- *Known*: only others subscribe to it, as neighbours (`peers`) or behind a hub (`reported`).
- *Published to* (`fanout_last`): this node sends to a `fanout` without having joined.
- *Joined* (`joined`): this node keeps a `mesh`.

Invariants:

- Only writable peers are in a topic's `mesh`, `fanout` and `extra`; `detach` removes a peer from all three.
- `tended` has the topics that are joined or published to, so that a heartbeat does not visit the others.
- `release` forgets a topic that is neither used nor configured, so that a peer leaves nothing behind.
- The cache of routes is emptied whenever a topic comes or goes, and a topic's `unmeshed` whenever its mesh changes.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from dep2p.base.topic_patterns import PatternSet, has_wildcard, pattern_tokens
from dep2p.gossipsub.absent_subscribers import AbsentSubscribers
from dep2p.gossipsub.events import Validator, Version
from dep2p.gossipsub.messages.message_cache import MessageCache
from dep2p.gossipsub.messages.seen_cache import RECENT_MAX, SeenCache
from dep2p.gossipsub.options import MayRead, RouterOptions
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.rpc import Extent, RouterRole
from dep2p.gossipsub.scoring.params import ScoreThresholds
from dep2p.gossipsub.scoring.peer_gater import PeerGater, Source
from dep2p.gossipsub.scoring.score import PeerScorer, PeerStats
from dep2p.gossipsub.state.backoff import Backoffs
from dep2p.gossipsub.state.control_rate import NeighbourControlRate
from dep2p.gossipsub.state.effect_buffer import EffectBuffer
from dep2p.gossipsub.state.promises import Promises
from dep2p.gossipsub.state.topic_digests import TopicDigests
from dep2p.gossipsub.state.wanted import WantedMessages
from dep2p.gossipsub.tracing.libp2p_events import GraftPeer, PrunePeer
from dep2p.gossipsub.validation import ValidationQueue
from dep2p.types import PeerId, Rng

_ROUTED_MAX: Final = 4_096
"""Topics whose routes are cached."""


class PeerState:
    """A connected peer."""

    __slots__ = (
        "answered",
        "asked_ids",
        "control",
        "denied",
        "direct",
        "early_grafts",
        "further_topics",
        "has_graylisted_us",
        "identity",
        "idontwant_ids",
        "ihave_rpcs",
        "is_gossip",
        "is_graylisted",
        "is_hub",
        "is_leaf",
        "iwant_ids",
        "lost_meshes",
        "meshes",
        "outbound",
        "peer",
        "protocol",
        "pruned_topics",
        "questions",
        "reopen_tries",
        "reported",
        "reported_bytes",
        "role",
        "source",
        "stale",
        "stale_tick",
        "stats",
        "tells_role",
        "told_hops",
        "told_meshes",
        "topic_bytes",
        "topics",
        "unheard_leaves",
        "unwanted",
        "version",
        "watches",
        "writable",
    )

    def __init__(self, peer: PeerId, identity: bytes, version: Version, *, outbound: bool, stats: PeerStats) -> None:
        self.peer: PeerId = peer
        self.identity: bytes = identity
        self.version: Version = version
        self.is_gossip: bool = version > Version.FLOODSUB
        self.outbound: bool = outbound
        self.stats: PeerStats = stats
        self.source: Source | None = None
        self.protocol: str = ""
        self.direct: bool = False
        self.writable: bool = False
        """Our stream to it is open. Only writable peers are in meshes, fanouts and `TopicState.extra`."""
        self.reopen_tries: int = 0
        self.topics: dict[str, TopicState] = {}
        """The topics that the peer is subscribed to."""
        self.topic_bytes: int = 0
        self.further_topics: TopicDigests = TopicDigests()
        """Subscriptions of a public peer beyond its cap. One moves to `topics` when this node begins to use it."""
        self.unwanted: dict[bytes, int] = {}
        """Ids that it has or is about to have (IDONTWANT), and the tick until which that counts."""
        self.is_graylisted: bool = False
        # What it did since the last heartbeat; code that counts here puts the peer into `RouterState.busy`:
        self.ihave_rpcs: int = 0
        self.asked_ids: int = 0
        self.iwant_ids: int = 0
        self.idontwant_ids: int = 0
        self.pruned_topics: dict[str, None] = {}
        self.early_grafts: dict[str, int] = {}
        """Topics that it grafted before its subscription or our stream to it was there, and the tick of that."""
        self.lost_meshes: dict[str, None] = {}
        """Topics in whose mesh it was when our stream to it was lost: it may still have us in its own."""
        self.unheard_leaves: dict[str, None] = {}
        """Topics that we left while our stream to it was down."""
        self.stale: dict[str, None] = {}
        """Subscriptions said on an earlier stream and not again on the present one, also while expected back."""
        self.stale_tick: int | None = None
        """The tick at which they end; None while none are in doubt."""
        self.denied: dict[str, None] = {}
        """Its subscriptions without a right. The right may be on its way, and the peer does not say them again."""
        self.control: NeighbourControlRate = NeighbourControlRate()
        """Subscriptions, grafts and prunes that are taken from it."""
        self.has_graylisted_us: bool = False
        self.tells_role: bool = False
        self.role: RouterRole | None = None
        """None until its greeting has come."""
        self.is_hub: bool = False
        self.is_leaf: bool = False
        self.questions: NeighbourControlRate = NeighbourControlRate()
        """Its greetings and watches."""
        self.watches: dict[str, Extent] = {}
        """What this leaf watches here."""
        self.answered: dict[str, Extent] = {}
        """Our watches that this hub has answered."""
        self.reported: dict[str, TopicState] = {}
        """The topics of which this hub reports subscribers."""
        self.reported_bytes: int = 0
        self.told_hops: dict[tuple[str, PeerId], int] = {}
        """The subscriptions that this node has reported to this hub, each with its distance."""
        self.meshes: dict[str, tuple[PeerId, ...]] = {}
        """The meshes that this member has reported, by topic."""
        self.told_meshes: dict[str, tuple[PeerId, ...]] = {}
        """The meshes that this node has reported to this hub."""


class TopicState:
    """A topic or pattern with subscribers: peers, this node, or both."""

    __slots__ = (
        "counts_deliveries",
        "delivers",
        "external",
        "extra",
        "fanout",
        "fanout_last",
        "fed_by_others",
        "inline",
        "is_configured",
        "joined",
        "mesh",
        "name",
        "pattern",
        "peers",
        "reported",
        "unmeshed",
    )

    def __init__(self, name: str) -> None:
        self.name: str = name
        self.peers: dict[PeerId, PeerState] = {}
        """Subscribers, writable or not."""
        self.mesh: dict[PeerId, PeerState] = {}
        self.extra: dict[PeerId, PeerState] = {}
        """Writable subscribers that get every message outside of any mesh: direct ones, leaves and floodsub."""
        self.fanout: dict[PeerId, PeerState] = {}
        self.fanout_last: float | None = None
        """When it was last published to without having joined."""
        self.pattern: tuple[str, ...] | None = None
        """Its tokens if it is a pattern, whose mesh carries the messages of every topic that matches."""
        self.joined: bool = False
        self.delivers: bool = False
        self.inline: Validator | None = None
        self.external: bool = False
        self.is_configured: bool = False
        self.counts_deliveries: bool = False
        """Copies after the first matter to the score (P3)."""
        self.reported: dict[PeerId, dict[PeerId, int]] = {}
        """Subscribers by the hub that reports them, each with the hops of that report."""
        self.unmeshed: dict[PeerId, PeerState] | None = None
        """On a hub, the cached result of `dep2p.gossipsub.hubs.meshes.unmeshed`."""
        self.fed_by_others: tuple[PeerId, ...] = ()
        """Cached together with `unmeshed`."""

    def readers(self) -> Iterator[PeerId]:
        """Yield each subscriber, once for each way to it."""
        yield from self.peers
        for readers in self.reported.values():
            yield from readers

    def hops_to(self, peer: PeerId) -> dict[PeerId, int]:
        """Return the hubs that report a subscriber, each with the hops of its report."""
        return {hub: readers[peer] for hub, readers in self.reported.items() if peer in readers}

    def ways_to(self, peer: PeerId) -> int:
        """Count the ways to a subscriber: as a neighbour, and through each hub."""
        return (peer in self.peers) + sum([peer in readers for readers in self.reported.values()])


class RouterState:
    """Everything one router knows."""

    __slots__ = (
        "_routes",
        "absent",
        "backoffs",
        "blocked_authors",
        "blocked_peers",
        "bridged",
        "busy",
        "by_identity",
        "counts",
        "deliveries",
        "direct",
        "duplicates",
        "expects_reader",
        "full_members",
        "gater",
        "has_patterns",
        "has_unwanted",
        "hubs",
        "identity",
        "is_hub",
        "is_leaf",
        "is_stopping",
        "may_read",
        "mcache",
        "opening",
        "out",
        "own",
        "params",
        "patterns",
        "peers",
        "promises",
        "readers_version",
        "rng",
        "scores",
        "seen",
        "tended",
        "thresholds",
        "tick",
        "topics",
        "traces_implied",
        "traces_rpcs",
        "tracing",
        "validating",
        "wanted",
        "watches_duplicates",
    )

    def __init__(
        self,
        own: PeerId,
        identity: bytes,
        params: GossipParams,
        options: RouterOptions,
        rng: Rng,
        now: float,
    ) -> None:
        scores, gater, tracing = options.scores, options.gater, options.tracing
        self.own: PeerId = own
        self.identity: bytes = identity
        self.params: GossipParams = params
        self.rng: Rng = rng
        self.may_read: MayRead | None = options.may_read
        self.tracing: bool = tracing
        self.traces_implied: bool = tracing
        """Also events that say what another effect says: a `Deliver`, a `Send`, or the node's own publish."""
        self.traces_rpcs: bool = tracing
        self.out: EffectBuffer = EffectBuffer(tracing=tracing)
        self.peers: dict[PeerId, PeerState] = {}
        self.busy: dict[PeerId, PeerState] = {}
        """Peers whose counters are reset at the heartbeat: see the end of `PeerState`."""
        self.opening: set[PeerId] = set()
        """The writable peers whose stream is not open yet, and may still fail."""
        self.has_unwanted: bool = False
        """Some peer may have said IDONTWANT; while this is False no peer's list has to be read."""
        self.by_identity: dict[bytes, PeerState] = {}
        self.topics: dict[str, TopicState] = {}
        self.tended: dict[str, TopicState] = {}
        """The topics that the heartbeat visits: those that are joined or have a fanout."""
        self.is_leaf: bool = options.is_leaf
        self.is_hub: bool = False
        self.hubs: dict[PeerId, PeerState] = {}
        self.full_members: dict[PeerId, PeerState] = {}
        """The neighbours that have named another role than leaf."""
        self.readers_version: int = 0
        """Grows with each change of a reported subscription."""
        self.seen: SeenCache = SeenCache(
            params.seen_ttl_s,
            params.seen_items_max,
            refresh=params.seen_refresh,
            recent_max=RECENT_MAX if options.ids_follow_seqnos else None,
        )
        self.mcache: MessageCache = MessageCache(
            params.mcache_windows,
            params.mcache_gossip_windows,
            items_max=params.mcache_items_max,
            bytes_max=params.mcache_bytes_max,
        )
        self.backoffs: Backoffs = Backoffs(params.backoff_items_max, params.backoff_slack_s)
        self.promises: Promises = Promises(params.iwant_followup_s)
        self.wanted: WantedMessages = WantedMessages(params.wanted_items_max, params.wanted_bytes_max)
        self.scores: PeerScorer = PeerScorer(scores, now)
        self.thresholds: ScoreThresholds = scores.thresholds if scores is not None else ScoreThresholds()
        self.gater: PeerGater | None = PeerGater(gater, rng, now) if gater is not None else None
        self.validating: ValidationQueue = ValidationQueue(params)
        self.deliveries: dict[bytes, dict[PeerId, None]] = {}
        """Peers that delivered a message lately, by its id, in topics where copies after the first count."""
        self.has_patterns: bool = options.patterns
        """Names with wildcards are patterns on this network."""
        self.patterns: PatternSet[TopicState] = PatternSet()
        """Those that peers subscribe to, and this node."""
        self.bridged: dict[str, int] = {}
        """Routes that this node has not joined and has messages for, with the last tick that announces them."""
        self._routes: dict[str, Sequence[TopicState]] = {}
        self.absent: AbsentSubscribers = AbsentSubscribers(options.absent_subscriber_s)
        self.expects_reader: Callable[[str], bool] = lambda _topic: False
        """Whether this node read a topic until it restarted, and is about to subscribe again."""
        self.is_stopping: bool = False
        self.direct: dict[PeerId, None] = {}
        self.blocked_peers: dict[PeerId, None] = {}
        self.blocked_authors: dict[bytes, None] = {}
        self.tick: int = 0
        self.counts: dict[str, int] = {}
        self.duplicates: int = 0
        self.watches_duplicates: bool = tracing or params.seen_refresh or gater is not None
        """A duplicate is more than a number: something else wants to know of it."""

    def trace(self, *, on: bool, rpcs: bool, implied: bool) -> None:
        """Make trace events from now on, or none; with ``rpcs`` also those of each RPC that comes and goes.

        Without ``implied`` none that says what another effect of the same call says.
        """
        self.tracing = on
        self.traces_rpcs = on and rpcs
        self.traces_implied = on and implied
        self.out.tracing = on and rpcs and implied
        self.watches_duplicates = (
            on
            or self.params.seen_refresh
            or self.gater is not None
            or any(topic.counts_deliveries for topic in self.topics.values())
        )

    def settled(self, message_id: bytes) -> None:
        """A message was judged: no peer owes it any more, and none is asked for it."""
        self.promises.fulfilled(message_id)
        self.wanted.settled(message_id)

    def count(self, name: str, by: int = 1) -> None:
        """Count something under a name; drops are ``drop: reason``."""
        self.counts[name] = self.counts.get(name, 0) + by

    def topic(self, name: str) -> TopicState:
        """The topic, made when it is new. `release` it when it may be empty."""
        topic = self.topics.get(name)
        if topic is None:
            topic = self.topics[name] = TopicState(name)
            self._routes.clear()
            if self.has_patterns and has_wildcard(name):
                topic.pattern = pattern_tokens(name)
                self.patterns.add(topic.pattern, topic)
            topic.counts_deliveries = self.scores.counts_deliveries(name)
            if topic.counts_deliveries:
                self.watches_duplicates = True
        return topic

    def routes(self, name: str) -> Sequence[TopicState]:
        """Return the topic of a message and the patterns that match it, as far as they are known; the topic first."""
        routes = self._routes.get(name)
        if routes is None:
            topic = self.topics.get(name)
            found = [] if topic is None else [topic]
            if len(self.patterns):
                found = [] if has_wildcard(name) else found + self.patterns.match(name)
            if len(self._routes) >= _ROUTED_MAX:
                self._routes.clear()
            routes = tuple(found)
            if len(name) <= self.params.topic_bytes_max:
                self._routes[name] = routes
        return routes

    def run_end(self, topics: Sequence[str], start: int, end: int) -> int:
        """Return the index, at most ``end``, up to which the topics have the routes of the one at ``start``."""
        if topics[start] == topics[end - 1] and topics[start:end].count(topics[start]) == end - start:
            return end
        routes, cached = self.routes(topics[start]), self._routes.get
        for index in range(start + 1, end):
            if cached(topics[index]) != routes and self.routes(topics[index]) != routes:
                return index
        return end

    def routes_or_pattern(self, name: str) -> Sequence[TopicState]:
        """Return the `routes` of a topic, or just the pattern of that name."""
        known = self.topics.get(name)
        return self.routes(name) if known is None or known.pattern is None else (known,)

    def joined_route(self, name: str) -> TopicState | None:
        """Return the first of `routes` that this node has joined, or None if it takes no messages of the topic.

        A hub takes those of every route.
        """
        routes = self.routes(name)
        for route in routes:
            if route.joined:
                return route
        return routes[0] if self.is_hub and routes else None

    def is_flooded(self, route: TopicState) -> bool:
        """Whether a route of a realm has so few subscribers that an author sends to all that are its neighbours."""
        most = self.params.d_hi
        return (
            self.has_patterns
            and len(route.peers) <= most
            and all(len(each) <= most for each in route.reported.values())
        )

    def allows(self, peer: PeerId, name: str) -> bool:
        """Whether a member, or this node, may get the messages of a topic or pattern."""
        return self.may_read is None or self.may_read(peer, name)

    def is_wanted(self, name: str) -> bool:
        """Whether this node asks for messages that are announced under the name of a topic or pattern."""
        topic = self.topics.get(name)
        return (topic is not None and topic.joined) or self.joined_route(name) is not None

    def release(self, topic: TopicState) -> None:
        """Forget a topic without subscribers: a peer must not be able to leave anything behind."""
        if topic.joined or topic.fanout_last is not None:
            return
        self.tended.pop(topic.name, None)
        if not (topic.peers or topic.reported or topic.is_configured):
            if self.topics.pop(topic.name, None) is not None:
                self._routes.clear()
                if topic.pattern is not None:
                    self.patterns.remove(topic.pattern)
                self.scores.forget_topic(topic.name)

    def add_to_mesh(self, topic: TopicState, state: PeerState, now: float) -> None:
        """Add a peer to the mesh, whichever side sent the GRAFT."""
        topic.mesh[state.peer] = state
        topic.unmeshed = None
        self.scores.graft(state.stats, topic.name, now)
        if self.tracing:
            self.out.effects.append(GraftPeer(state.peer, topic.name))

    def drop_from_mesh(self, topic: TopicState, state: PeerState) -> bool:
        """Without telling the peer. Whether it was in the mesh."""
        if topic.mesh.pop(state.peer, None) is None:
            return False
        topic.unmeshed = None
        self.scores.prune(state.stats, topic.name)
        if self.tracing:
            self.out.effects.append(PrunePeer(state.peer, topic.name))
        return True

    def detach(self, topic: TopicState, state: PeerState) -> None:
        """The peer can get nothing of this topic any more: it left it, or our stream to it is gone."""
        self.drop_from_mesh(topic, state)
        topic.extra.pop(state.peer, None)
        topic.fanout.pop(state.peer, None)
        topic.unmeshed = None

    def attach_extra(self, topic: TopicState, state: PeerState) -> None:
        """Send it everything when it is direct or knows no meshes."""
        topic.unmeshed = None
        if state.writable and (state.direct or not state.is_gossip):
            topic.extra[state.peer] = state
