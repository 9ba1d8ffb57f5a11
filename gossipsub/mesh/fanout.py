"""Fanout: who gets our publishes to a topic that we have not joined."""

from dep2p.gossipsub.gossip.gossip import Gossip
from dep2p.gossipsub.random_choice import sample
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId


class Fanout:
    """A few peers per topic, kept while it is published to."""

    __slots__ = ("_core", "_gossip")

    def __init__(self, core: RouterState, gossip: Gossip) -> None:
        self._core = core
        self._gossip = gossip

    def use(self, topic: TopicState, now: float) -> dict[PeerId, PeerState]:
        """The topic's fanout for a publish, filled up when it is thin."""
        topic.fanout_last = now
        self._core.tended[topic.name] = topic
        count = len(topic.fanout)
        if count < len(topic.peers) and (count < self._core.params.d_lo or not count or self._core.is_flooded(topic)):
            self._fill(topic)
        return topic.fanout

    def _fill(self, topic: TopicState) -> None:
        core = self._core
        threshold = core.thresholds.publish
        wanted = max(core.params.d_hi if core.is_flooded(topic) else core.params.d, 1) - len(topic.fanout)
        choices = [
            state
            for peer, state in topic.peers.items()
            if peer not in topic.fanout
            and state.writable
            and state.is_gossip
            and not state.direct
            and state.stats.score >= threshold
        ]
        for state in sample(choices, wanted, core.rng):
            topic.fanout[state.peer] = state

    def maintain(self, topic: TopicState, now: float) -> None:
        """The heartbeat: forget it when it is not used, else keep it full and tell others of its messages."""
        core = self._core
        last = topic.fanout_last
        if last is None:
            return
        if now - last > core.params.fanout_ttl_s:
            topic.fanout = {}
            topic.fanout_last = None
            core.release(topic)
            return
        threshold = core.thresholds.publish
        for state in [state for state in topic.fanout.values() if state.stats.score < threshold]:
            del topic.fanout[state.peer]
        if len(topic.fanout) < core.params.d:
            self._fill(topic)
        self._gossip.emit(topic, topic.fanout)
