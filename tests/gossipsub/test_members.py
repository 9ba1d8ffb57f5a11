"""How a router scores the members of a realm, and how it paces what it tells them."""

from dataclasses import replace

import pytest

from dep2p.gossipsub.effects import HoldPeer, ResetStream
from dep2p.gossipsub.events import (
    ConfigureTopic,
    Join,
    JoinMatching,
    Leave,
    Malformed,
    SetBlacklist,
    SetHub,
    StreamUp,
    Verdict,
)
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX, GossipParams
from dep2p.gossipsub.rpc import Extent, IHave, Prune, RouterRole, Rpc, SubscriptionChange, Watch
from dep2p.gossipsub.scoring.params import ScoreThresholds, standard_scores
from tests.gossipsub.mesh_setup import Neighbourhood
from tests.gossipsub.network import connect, identity, make_router, message_from, peer, run_until, sends

members_and_strangers = pytest.mark.parametrize("is_member", [True, False])


def beside_one(*, is_member=True, gossip=-10):
    near = Neighbourhood(0)
    near.router = make_router(scores=replace(standard_scores(), thresholds=ScoreThresholds(gossip=gossip)))
    near.handle(Join("t"))
    connect(near.router, 1, 0.0, "t", tells_role=is_member)
    return near


def score_of(near):
    return near.router.scores()[peer(1)]


def break_promises(near, count):
    for number in range(count):
        near.receive(1, ihave=(IHave("t", (b"%020d" % number,)),))
        near.wait(1)
    near.wait(4)


def send_rejected(near, author, count):
    near.handle(ConfigureTopic("t", inline=lambda _peer, _message: Verdict.REJECT))
    for seqno in range(count):
        near.receive(1, messages=(message_from(author, seqno),) * 2)


@members_and_strangers
def test_only_a_stranger_is_punished_for_grafts_during_a_backoff(is_member):
    near = beside_one(is_member=is_member)
    near.receive(1, prune=(Prune("t"),))
    for _ in range(5):
        near.receive(1, graft=("t",))
    assert not near.router.grafted("t")
    assert score_of(near) == 0 if is_member else score_of(near) < -80


@members_and_strangers
def test_the_last_promises_of_a_member_that_dies_cost_it_nothing(is_member):
    near = beside_one(is_member=is_member)
    break_promises(near, 3)
    assert (score_of(near) >= 0) == is_member


@pytest.mark.parametrize(("gossip", "app_score"), [(-10, 0), (0, 0), (-10, 50)])
def test_a_member_that_keeps_breaking_promises_leaves_the_mesh_and_is_still_heard(gossip, app_score):
    near = beside_one(gossip=gossip)
    near.score(1, app_score)
    assert near.router.grafted("t")
    break_promises(near, 20)
    assert not near.router.grafted("t")
    assert -10 <= score_of(near) < 0


def test_a_program_s_own_score_counts_in_full_beside_lapses():
    near = beside_one()
    break_promises(near, 20)
    near.score(1, -100)
    assert score_of(near) < -80


@members_and_strangers
def test_only_a_stranger_answers_for_the_rejected_messages_that_it_forwards(is_member):
    near = beside_one(is_member=is_member)
    send_rejected(near, 2, 10)
    assert score_of(near) == 0 if is_member else score_of(near) < -80


def test_one_fault_of_a_member_does_not_make_its_lapses_count_in_full():
    near = beside_one()
    break_promises(near, 20)
    near.handle(Malformed(peer(1), "noise"))
    assert score_of(near) >= -10


def test_a_member_keeps_its_promise_with_a_message_of_a_blocked_author():
    near = beside_one()
    near.handle(SetBlacklist(peer(2), identity(2), True))
    for seqno in range(20):
        message = message_from(2, seqno)
        near.receive(1, ihave=(IHave("t", (message.id,)),))
        near.receive(1, messages=(message,))
        near.wait(1)
    assert "broken promise" not in near.router.counters()


def graylist_news(effects):
    return [rpc.is_graylisted for rpc in sends(effects) if rpc.is_graylisted is not None]


@pytest.mark.parametrize("fault", ["rejected", "malformed"])
def test_a_faulty_member_is_told_of_its_graylisting_on_each_stream_and_of_the_end(fault):
    near = beside_one()
    if fault == "rejected":
        send_rejected(near, 1, 5)
    for _ in range(5 * (fault == "malformed")):
        near.handle(Malformed(peer(1), "noise"))
    assert graylist_news(near.wait(1)) == [True]
    assert near.router.graylisted() == [peer(1)]
    assert graylist_news(near.handle(StreamUp(peer(1)))) == [True]
    assert graylist_news(near.wait(300)) == [False]
    assert near.router.graylisted() == []


@pytest.mark.parametrize("end", [{"is_graylisted": False}, {"role": RouterRole.MEMBER}])
def test_a_node_knows_that_it_is_graylisted_until_a_word_or_a_greeting_ends_that(end):
    near = beside_one()
    near.receive(1, is_graylisted=True)
    assert near.router.graylisted_by() == [peer(1)]
    near.receive(1, **end)
    assert near.router.graylisted_by() == []


class Pair:
    """A router, and a member that gets all that it sends. It allows only the least rate unless it ``is_lenient``."""

    def __init__(self, topics_max=ANNOUNCED_TOPICS_MAX, *, is_lenient=False):
        options = {"params": GossipParams(topics_per_peer_max=topics_max), "patterns": True}
        self.sender, self.receiver, self.now = make_router(**options), make_router(1, **options), 0.0
        connect(self.receiver, 0, 0.0, tells_role=is_lenient)
        self.carry(connect(self.sender, 1, 0.0, tells_role=True))

    def carry(self, effects):
        for rpc in sends(effects):
            answers = self.receiver.receive(peer(0), rpc, self.now)
            assert not any(isinstance(each, HoldPeer | ResetStream) for each in answers)

    def do(self, event):
        self.carry(self.sender.handle(event, self.now))

    def wait(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 1)
            self.carry(run_until(self.sender, self.now))

    def is_known(self, topic):
        return self.receiver.peers(topic) == [peer(0)]


@pytest.mark.parametrize(("per_s", "topics"), [(200, 10**9), (450, 10**9), (700, 3)])
def test_short_subscriptions_are_known_at_once_and_stay_within_a_member_s_rate(per_s, topics):
    pair = Pair()
    for _ in range(2):  # the second time, the member's allowance has grown already
        for number in range(15 * per_s):
            pair.do(Join(name := f"reply.{number % topics}"))
            assert pair.is_known(name)
            pair.do(Leave(name))
            pair.wait(1 / per_s)
        pair.wait(60)
        assert pair.receiver.sizes()["topics"] == 0
    assert pair.sender.is_quiet


def test_grafts_and_prunes_stay_within_a_member_s_rate_too():
    pair = Pair()
    for number in range(3_000):
        name = f"room.{number}"
        pair.sender.receive(peer(1), Rpc(subscriptions=(SubscriptionChange(name, True),)), pair.now)
        pair.do(Join(name))
        assert pair.sender.grafted(name)
        pair.do(Leave(name))
        pair.sender.receive(peer(1), Rpc(subscriptions=(SubscriptionChange(name, False),)), pair.now)
        pair.wait(1 / 120)
    pair.wait(60)
    assert pair.receiver.sizes()["topics"] == 0


def test_short_subscriptions_to_patterns_are_known_at_once():
    pair = Pair(is_lenient=True)
    for number in range(3_000):
        pair.do(JoinMatching(f"reply.{number}.*"))
        assert pair.is_known(f"reply.{number}.x")
        pair.do(Leave(f"reply.{number}.*"))
        pair.wait(1 / 400)


def backlogged(**options):
    pair = Pair(**options)
    for number in range(400):
        pair.do(Join(f"reply.{number}"))
        pair.do(Leave(f"reply.{number}"))
    assert pair.is_known("reply.399")
    return pair


def test_a_new_greeting_takes_the_waiting_unsubscriptions_along():
    pair = backlogged()
    pair.do(StreamUp(peer(1)))
    assert pair.receiver.sizes()["topics"] == 0


def test_waiting_unsubscriptions_take_no_room_from_subscriptions():
    assert backlogged(topics_max=100).receiver.sizes()["topics"] == 50


def test_a_leaf_that_joins_many_topics_stays_within_its_hub_s_rate_of_questions():
    pair = Pair(is_lenient=True)
    pair.sender.set_leaf(True)
    pair.carry(pair.sender.receive(peer(1), Rpc(role=RouterRole.HUB), 0.0))
    for number in range(4_000):
        pair.do(Join(f"reply.{number}"))
        pair.do(Leave(f"reply.{number}"))
        pair.wait(1 / 400)
    pair.do(Join("last"))
    assert pair.is_known("last")


def test_a_leaf_may_replace_200_watches_a_second():
    pair = Pair(is_lenient=True)
    pair.receiver.handle(SetHub(True), 0.0)
    pair.receiver.receive(peer(0), Rpc(role=RouterRole.LEAF), 0.0)
    for number in range(3_000):
        watches = Watch(f"reply.{number - 1}", Extent.NONE), Watch(f"reply.{number}", Extent.SAMPLE)
        answers = pair.receiver.receive(peer(0), Rpc(watches=watches), number / 200)
        assert sends(answers) and not any(isinstance(each, HoldPeer) for each in answers)
