"""A worker gets the jobs that their author had accepted before it knew of the worker's group."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate

NEWCOMER = 3


def history_of(topology, sender, readers, *steps):
    hubs = 1 if topology == "leaves" else 3
    return simulate(Plan(0, topology, 4, hubs=hubs, latency_s=0.02, senders=(sender,), readers=readers, steps=steps))


def workers(kind):
    return Actor("worker1", kind, 1, "topic"), Actor("worker2", kind, 2, "topic")


def jobs_done(history):
    return sorted(each.message[1] for each in history.events if each.what == "got" and each.who.startswith("worker"))


@pytest.mark.long_except("lan-15-mqtt1-False", "leaves-0-mqtt2-True")
@pytest.mark.parametrize("has_session", [False, True])
@pytest.mark.parametrize("kind", ["mqtt1", "mqtt2"])
@pytest.mark.parametrize("offline_s", [0, 15])
@pytest.mark.parametrize("topology", ["lan", "leaves"])
def test_a_shared_subscription_gets_each_message_of_a_new_site_once(topology, offline_s, kind, has_session):
    readers = *workers("shared"), *[Actor("session", "mqtt2", 1, "topic")] * has_session
    # They go on while the site's broker and its log learn of the workers, each at its own time.
    times_s = [1, *(1 + offline_s + each / 20 for each in range(120))]
    steps = Step(1, "install", NEWCOMER, lasts_s=offline_s), *(Step(each, "send", NEWCOMER, "s") for each in times_s)
    history = history_of(topology, Actor("s", kind, NEWCOMER, "topic"), readers, *steps)
    assert jobs_done(history) == list(range(1, len(times_s) + 2))
    assert breaches_of(history) == []


def expired_at_an_offline_leaf(readers, *replays_s):
    steps = Step(1, "install", NEWCOMER, lasts_s=50), Step(2, "send", NEWCOMER, "s", count=3)
    replays = (Step(each, "replay", NEWCOMER) for each in replays_s)
    return history_of("leaves", Actor("s", "publish", NEWCOMER, "topic", ttl_s=10), readers, *steps, *replays)


@pytest.mark.long_except("shared")
@pytest.mark.parametrize("kind", ["shared", "group"])
def test_a_replay_reaches_one_worker_of_a_group_that_was_unknown(kind):
    assert jobs_done(expired_at_an_offline_leaf(workers(kind), 90)) == [1, 2, 3, 4]


def test_a_message_that_expires_again_after_its_replay_counts_once():
    history = expired_at_an_offline_leaf((Actor("r", "program", 1, "topic"),), 20)
    assert sum(each.detail.count for each in history.events if each.what == "gap") == 3


def test_the_jobs_of_a_dead_site_move_although_their_publisher_has_stopped():
    readers = Actor("worker1", "shared", 1, "topic"), Actor("worker2", "shared", 2, "topic", work_s=20)
    steps = Step(1, "send", 3, "s", count=8), Step(3, "stop", 3, lasts_s=90), Step(8, "kill", 2, lasts_s=90)
    history = history_of("equals", Actor("s", "publish", 3, "topic"), readers, *steps)
    began_s = next(each.at_s for each in history.events if each.what == "began")
    early = [
        each for each in history.events if (each.who, each.what) == ("worker1", "got") and each.at_s < began_s + 80
    ]
    assert sorted(each.message[1] for each in early) == list(range(1, 9))
