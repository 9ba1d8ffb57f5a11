"""The subscriptions of peers, filtered and capped, and the announcement of this node's own."""

import math
from collections.abc import Callable, Iterable
from typing import Final

from dep2p.base.restart_times import RETURN_S
from dep2p.base.topic_patterns import has_wildcard, pattern_tokens
from dep2p.gossipsub.effects import Lane
from dep2p.gossipsub.events import StreamAccepted
from dep2p.gossipsub.hubs.reports import HubReports
from dep2p.gossipsub.mesh.mesh import Mesh
from dep2p.gossipsub.options import SubscriptionFilter
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX
from dep2p.gossipsub.rpc import ReaderState, Rpc, SubscriptionChange
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.gossipsub.state.topic_digests import TopicDigests, topic_digest
from dep2p.types import PeerId

STALE_TICKS: Final = 3
"""Heartbeats within which a peer has to repeat its subscriptions on a new stream. One is not enough: a full queue
delays them."""
UNHEARD_LEAVES_MAX: Final = 256
PATTERNS_PER_PEER_MAX: Final = 32
"""Patterns of one peer, and of this node: each topic is compared with all of them."""


def allow_topics(*names: str) -> SubscriptionFilter:
    """Make a filter that takes only these topics."""
    allowed = frozenset(names)
    return lambda topic: topic in allowed


def topics_after(state: PeerState, items: tuple[SubscriptionChange, ...]) -> int:
    """Return how many topics a peer has after these subscriptions. A repeated name that is kept only as a digest counts
    again, since hashing it here would cost what the rate limit is meant to save."""
    last = {item.topic: item.subscribe for item in items}
    added = sum([subscribe and name not in state.topics for name, subscribe in last.items()])
    return len(state.topics) + len(state.further_topics) + len(state.denied) + added


class Subscriptions:
    """The subscriptions of all peers, and our own."""

    __slots__ = ("_core", "_filter", "_mesh", "_on_reachable", "_reports", "_with_further")

    def __init__(
        self,
        core: RouterState,
        mesh: Mesh,
        reports: HubReports,
        subscription_filter: SubscriptionFilter | None,
        on_reachable: Callable[[TopicState, float], None],
    ) -> None:
        self._core = core
        self._mesh = mesh
        self._reports = reports
        self._filter = subscription_filter
        self._on_reachable = on_reachable
        """Called when a topic has got a peer that can be sent to."""
        self._with_further: dict[PeerId, PeerState] = {}
        """The peers that have had `PeerState.further_topics`."""

    def on_subscriptions(self, state: PeerState, items: tuple[SubscriptionChange, ...], now: float) -> None:
        """Take a peer's subscriptions and unsubscriptions; the last word on a topic in one RPC counts."""
        last = {item.topic: item.subscribe for item in items}
        for name, subscribe in last.items():
            if subscribe:
                self._subscribe(state, name, now)
            else:
                if name in state.topics:
                    self._core.absent.unsubscribed(state.peer, name, now)
                elif state.further_topics:
                    state.further_topics.take(topic_digest(name))
                self.unsubscribe(state, name)

    def recall(self, name: str, now: float) -> None:
        """Restore the subscriptions to a topic that were kept only as digests, since this node is about to use it."""
        if self._with_further:
            digest = topic_digest(name)
            for state in self._with_further.values():
                if state.further_topics.take(digest):
                    self._subscribe(state, name, now, is_used=True)

    def _subscribe(self, state: PeerState, name: str, now: float, *, is_used: bool = False) -> None:
        core = self._core
        if name in state.topics:
            self._renew(state, name)
            return
        if core.has_patterns and has_wildcard(name) and not self._may_hold(state, name):
            core.count("drop: subscription to a pattern")
            return
        if state.stale and state.stale_tick is None:
            self._doubt(state)
        size = len(name.encode("utf-8", "surrogatepass"))
        if self._filter is not None and not self._filter(name):
            core.count("drop: subscription filtered")
            return
        if size > core.params.topic_bytes_max:
            core.count("drop: subscription over the cap")
            return
        if not self._has_room(state, name, size, is_used=is_used):
            self._keep_digest(state, name)
            return
        if core.may_read is not None and not core.may_read(state.peer, name):
            self._deny(state, name)
            return
        topic = core.topic(name)
        topic.peers[state.peer] = state
        state.topics[name] = topic
        state.topic_bytes += size
        state.stale.pop(name, None)
        core.absent.forget(state.peer, name)
        self._reports.changed(name, state.peer, ReaderState.PRESENT)
        if state.further_topics:
            state.further_topics.take(topic_digest(name))
        if name in state.early_grafts:
            del state.early_grafts[name]
            self._mesh.on_graft(state, (name,), now)
        if state.writable:
            self.reachable(topic, state, now)

    def _has_room(self, state: PeerState, name: str, size: int, *, is_used: bool) -> bool:
        """Whether a subscription is kept in full. The caps bound what a peer can make this node hold, so they do not
        apply to a topic that this node uses itself, nor to patterns, which have their own."""
        core, params, kept = self._core, self._core.params, len(state.topics)
        if kept < params.topics_per_peer_max and state.topic_bytes + size <= params.topic_bytes_per_peer_max:
            return True
        if core.has_patterns and has_wildcard(name):
            return True
        topic = core.topics.get(name)
        is_used = is_used or (topic is not None and (topic.joined or topic.fanout_last is not None))
        return is_used and kept < params.topics_per_peer_max + ANNOUNCED_TOPICS_MAX

    def _keep_digest(self, state: PeerState, name: str) -> None:
        # In a realm a digest would not do: patterns and reliable publishes need the name.
        if self._core.has_patterns or not state.further_topics.add(topic_digest(name), ANNOUNCED_TOPICS_MAX):
            self._core.count("drop: subscription over the cap")
        else:
            self._with_further[state.peer] = state

    def _deny(self, state: PeerState, name: str) -> None:
        self._core.count("drop: subscription denied")
        if len(state.denied) < self._core.params.topics_per_peer_max:
            state.denied[name] = None

    def review(self, now: float) -> None:
        """End the subscriptions whose peers have lost the right, and take those whose peers have got it."""
        may_read = self._core.may_read
        if may_read is None:
            return
        for peer, state in self._core.peers.items():
            for name in [name for name in state.topics if not may_read(peer, name)]:
                self.unsubscribe(state, name)
                self._deny(state, name)
            for name in [name for name in state.denied if may_read(peer, name)]:
                del state.denied[name]
                self._subscribe(state, name, now)

    def _may_hold(self, state: PeerState, pattern: str) -> bool:
        """Whether a name with wildcards is a pattern, and the peer has room for one."""
        try:
            pattern_tokens(pattern)
        except ValueError:
            return False
        return sum(topic.pattern is not None for topic in state.topics.values()) < PATTERNS_PER_PEER_MAX

    # Streams ---------------------------------------------------------------------------------------------------------

    def on_stream_accepted(self, event: StreamAccepted) -> None:
        """Doubt a peer's earlier subscriptions, since it opened a new stream: a restarted one may be in fewer topics,
        and its mesh is empty."""
        state = self._core.peers.get(event.peer)
        if state is None or not state.topics:
            return
        state.stale |= dict.fromkeys(state.topics)
        state.stale_tick = None
        if event.says_hello:
            self._doubt(state)

    def _doubt(self, state: PeerState) -> None:
        core = self._core
        state.stale_tick = core.tick + STALE_TICKS
        state.further_topics = TopicDigests()
        core.busy[state.peer] = state

    def _renew(self, state: PeerState, name: str) -> None:
        """Handle a known subscription that is repeated on a new stream: the peer may have dropped us from its mesh."""
        if name not in state.stale:
            return
        if state.stale_tick is None:
            self._doubt(state)
        del state.stale[name]
        topic = state.topics[name]
        if state.writable and state.peer in topic.mesh:
            self._core.out.graft(state.peer, name)

    def sweep_stale(self, state: PeerState, now: float) -> None:
        """End the subscriptions that a new stream did not repeat in time. Runs at the heartbeat.

        The peer may have restarted before its old connection timed out, so they are expected back as after an outage.
        """
        core = self._core
        if state.stale_tick is None or core.tick < state.stale_tick:
            return
        stale, state.stale, state.stale_tick = state.stale, {}, None
        missed = [name for name in stale if name in state.topics]
        if missed and core.absent.expect_back(state.peer, missed, now):
            state.stale_tick = core.tick + math.ceil(RETURN_S / core.params.heartbeat_interval_s)
        for name in missed:
            core.count("subscription ended by a new stream")
            self._remove(state, name)
        if state.stale_tick is not None:
            state.stale = dict.fromkeys(missed)
        for name in stale:
            self._reports.changed(name, state.peer, ReaderState.ABSENT if name in state.stale else ReaderState.ENDED)

    def reachable(self, topic: TopicState, state: PeerState, now: float) -> None:
        """Note that messages can be sent to a subscriber from now on."""
        self._core.attach_extra(topic, state)
        self._mesh.greet(topic, state, now)
        self._on_reachable(topic, now)

    def unsubscribe(self, state: PeerState, name: str) -> None:
        """Forget everything about a peer's subscription to a topic that it left."""
        was_subscribed = name in state.topics
        self._remove(state, name)
        if was_subscribed:
            self._reports.changed(name, state.peer, ReaderState.ENDED)

    def _remove(self, state: PeerState, name: str) -> None:
        core = self._core
        topic = state.topics.pop(name, None)
        state.early_grafts.pop(name, None)
        state.stale.pop(name, None)
        state.denied.pop(name, None)
        state.meshes.pop(name, None)
        if topic is None:
            return
        state.topic_bytes -= len(name.encode("utf-8", "surrogatepass"))
        del topic.peers[state.peer]
        core.detach(topic, state)
        core.release(topic)

    def forget(self, state: PeerState) -> None:
        """Forget the subscriptions of a peer that is gone."""
        self._with_further.pop(state.peer, None)
        for name in list(state.topics):
            self._remove(state, name)

    def _hears(self, state: PeerState) -> bool:
        """Whether a peer is told this node's subscriptions. A hub tells none to a peer that is or may be a leaf."""
        return not (self._core.is_hub and state.tells_role and (state.is_leaf or state.role is None))

    def announce(self, name: str, *, subscribe: bool) -> None:
        """Announce to every peer that we joined or left a topic."""
        if self._core.is_stopping and not subscribe:
            return
        self._reports.changed(name, self._core.own, ReaderState.PRESENT if subscribe else ReaderState.ENDED)
        for hub in self._core.hubs.values():
            hub.told_meshes.pop(name, None)
        change = (SubscriptionChange(name, subscribe),)
        told: dict[tuple[SubscriptionChange, ...], list[PeerId]] = {}
        for peer, state in self._core.peers.items():
            if not self._hears(state):
                continue
            state.unheard_leaves.pop(name, None)
            if state.writable:
                pace = self._core.out.use_pace(peer)
                if due := change if pace is None else pace.change(name, subscribe=subscribe):
                    told.setdefault(due, []).append(peer)
            elif not subscribe and len(state.unheard_leaves) < UNHEARD_LEAVES_MAX:
                state.unheard_leaves[name] = None
        for due, peers in told.items():
            self._core.out.send(tuple(peers), Rpc(subscriptions=due), Lane.CONTROL)

    def hello(self, state: PeerState) -> None:
        """Tell one peer of everything that we joined, and of what we left while it could not hear it."""
        if not self._hears(state):
            return
        said = [SubscriptionChange(topic.name, True) for topic in self._core.tended.values() if topic.joined]
        pace = self._core.out.use_pace(state.peer)
        ended = () if pace is None else pace.hello(len(said))
        said += [SubscriptionChange(name, False) for name in (*state.unheard_leaves, *ended)]
        state.unheard_leaves.clear()
        if said:
            self._core.out.send((state.peer,), Rpc(subscriptions=tuple(said)), Lane.CONTROL)

    def repeat(self, peer: PeerId, names: Iterable[str]) -> None:
        """Tell one peer again whether we are in these topics."""
        topics = self._core.topics
        if said := tuple(SubscriptionChange(name, name in topics and topics[name].joined) for name in names):
            self._core.out.send((peer,), Rpc(subscriptions=said), Lane.CONTROL)
