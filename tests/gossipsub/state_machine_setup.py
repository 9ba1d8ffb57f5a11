"""What `test_state_machine.py` shares with other tests."""

from dep2p.base.topic_patterns import has_wildcard
from dep2p.gossipsub.effects import Effect, Send
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.subscriptions import PATTERNS_PER_PEER_MAX
from tests.gossipsub.hostile import TOPICS
from tests.gossipsub.network import peer

SMALL = GossipParams(
    d=3,
    d_lo=2,
    d_hi=5,
    d_score=1,
    d_out=1,
    mcache_items_max=20,
    mcache_bytes_max=10_000,
    seen_items_max=60,
    backoff_items_max=15,
    ihave_ids_max=50,
    idontwant_ids_max=30,
    validation_max=8,
    validation_per_topic_max=5,
    validation_bytes_max=10_000,
    message_bytes_max=4_000,
    topics_max=2,
    topics_per_peer_max=3,
    peers_max=8,
    pending_publish_items_max=5,
    pending_publish_bytes_max=8_000,
    publish_rate_per_s=5.0,
    publish_burst=10,
    validation_timeout_s=3.0,
    px_send=True,
)


def check(router: Router) -> None:
    """Check the invariants of a router at any moment."""
    params = SMALL
    connected = set(router.peers())
    assert peer(0) not in connected
    for topic in TOPICS:
        mesh = router.mesh(topic)
        assert len(mesh) == len(set(mesh))
        assert set(mesh) <= connected
        assert not mesh or topic in router.topics()
        # Above d_hi only by grafts that we took of outbound peers; never above the number of peers.
        assert len(mesh) <= params.peers_max
        assert set(router.peers(topic)) <= connected
    sizes = router.sizes()
    assert sizes["peers"] <= params.peers_max
    own_patterns = sum(map(has_wildcard, router.topics())) if sizes["patterns"] else 0
    assert sizes["patterns"] <= params.peers_max * PATTERNS_PER_PEER_MAX + PATTERNS_PER_PEER_MAX
    assert len(router.topics()) <= params.topics_max + own_patterns
    assert sizes["topics"] <= params.topics_max + own_patterns + params.peers_max * params.topics_per_peer_max + len(
        TOPICS
    )
    assert sizes["seen"] <= params.seen_items_max
    assert sizes["mcache"] <= params.mcache_items_max
    assert sizes["mcache bytes"] <= params.mcache_bytes_max
    assert sizes["backoffs"] <= params.backoff_items_max
    assert sizes["validating"] <= params.validation_max
    assert sizes["pending publishes"] <= params.pending_publish_items_max
    assert sizes["unwanted"] <= params.peers_max * params.idontwant_ids_max * (params.idontwant_ticks + 1)
    assert sizes["promises"] <= params.peers_max * params.ihave_rpcs_max * 5
    deadline = router.next_deadline()
    assert deadline is not None


def check_effects(router: Router, effects: list[Effect]) -> None:
    """Nothing goes to ourselves or to nobody, nothing empty is sent."""
    for effect in effects:
        if isinstance(effect, Send):
            assert effect.peers
            assert peer(0) not in effect.peers
            assert len(set(effect.peers)) == len(effect.peers)
            rpc = effect.rpc
            parts = (rpc.messages, rpc.subscriptions, rpc.ihave, rpc.iwant, rpc.graft, rpc.prune, rpc.idontwant)
            assert any(parts)
            assert all(prune.backoff_s <= 3_600 for prune in rpc.prune)
