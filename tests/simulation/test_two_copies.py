"""A reader of which its author learns late can get a message both by gossip and by the log."""

import itertools
from contextvars import copy_context

import pytest
import trio

from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.gossipsub.events import Verdict
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.receiving.topic_receiver import TopicReceiver
from dep2p.node.pubsub.validation import Validator
from dep2p.testing.virtual_time import machine
from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.two_copies_setup import numbers_of
from tests.simulation.virtual import simulate

SITE, NEWCOMER = 3, 4
SESSION, PROGRAM = Actor("session", "mqtt2", SITE, "topic"), Actor("program", "program", SITE, "topic")


def with_a_newcomer(kind, readers, *earlier, size=0, senders=(), later=(), options=()):
    """A member joins after 15 s, and publishes five messages at once. Every run ends with a sixth."""
    steps = *earlier, Step(15, "install", NEWCOMER), Step(15, "send", NEWCOMER, "s", count=5, amount=size), *later
    senders = Actor("s", kind, NEWCOMER, "topic"), *senders
    shape = {"machines": 5, "hubs": 4, "latency_s": 0.02, "options": options}
    return simulate(Plan(0, senders=senders, readers=readers, steps=steps, **shape))


@pytest.fixture
def both_ways(monkeypatch):
    """Send both copies, as a backfill after gossip does."""
    monkeypatch.setattr(Audience, "needs_gossip", True)
    monkeypatch.setattr(Audience, "ignoring_gossip", property(lambda audience: audience.workers))


@pytest.fixture
def gossip_first(both_ways, monkeypatch):
    seen_before = []

    async def receive_late(self, arrivals, receive=TopicReceiver.receive):
        await trio.sleep(0.5)
        seen_before.extend(self._pubsub.has_seen(each.message.id) for each in arrivals)
        await receive(self, arrivals)

    monkeypatch.setattr(TopicReceiver, "receive", receive_late)
    yield
    assert any(seen_before)


def between_two_members(kind, readers, *faults):
    steps = tuple(sorted((Step(1, "send", 0, "s", count=5), *faults), key=lambda each: each.at_s))
    return simulate(Plan(0, hubs=2, senders=(Actor("s", kind, 0, "topic"),), readers=tuple(readers), steps=steps))


@pytest.mark.long_except("mqtt1-readers0", "publish-readers1")
@pytest.mark.parametrize("readers", [["mqtt2"], ["mqtt2", "program"], ["mqtt2", "capture", "shared"]])
@pytest.mark.parametrize("kind", ["mqtt1", "mqtt2", "publish"])
def test_each_reader_gets_one_copy_when_gossip_is_faster_than_the_log(kind, readers, gossip_first):
    history = between_two_members(kind, [Actor(each, each, 1, "topic") for each in readers])
    for name in readers:
        assert numbers_of(history, name) == [1, 2, 3, 4, 5, 6], name
    assert breaches_of(history) == []


def test_a_session_gets_one_copy_when_the_log_is_faster_than_gossip(both_ways, monkeypatch):
    delayed = []

    async def take_late(broker, messages, take=RealmBroker._take):
        await trio.sleep(0.5)
        delayed.extend(messages)
        take(broker, messages)

    def put_off(broker, messages):
        trio.lowlevel.spawn_system_task(take_late, broker, messages, context=copy_context())

    monkeypatch.setattr(RealmBroker, "_take", put_off)
    history = between_two_members("publish", [Actor("session", "mqtt2", 1, "topic")])
    assert delayed
    assert numbers_of(history, "session") == [1, 2, 3, 4, 5, 6]


@pytest.mark.long_except("publish-True")
@pytest.mark.parametrize("is_stuck", [True, False])
@pytest.mark.parametrize("kind", ["mqtt2", "publish"])
def test_the_slower_program_of_a_killed_node_gets_what_gossip_has_brought(kind, is_stuck, gossip_first):
    readers = Actor("fast", "program", 1, "topic"), Actor("slow", "program", 1, "topic")
    faults = [Step(0, "stuck", 1, "slow", 10), Step(8.5, "crash", 1, "slow", 5)] if is_stuck else []
    history = between_two_members(kind, readers, *faults, Step(8, "kill", 1, lasts_s=3))
    told = sum(each.detail.count for each in history.events if (each.who, each.what) == ("slow", "gap"))
    assert (numbers_of(history, "slow"), told) == ([1, 2, 3, 4, 5, 6], 0)


@pytest.mark.long_except("mqtt2-session", "publish-other")
@pytest.mark.parametrize("first", [SESSION, Actor("other", "program", SITE, "topic")], ids=lambda each: each.name)
@pytest.mark.parametrize("kind", ["mqtt2", "publish"])
def test_a_returning_program_gets_what_gossip_has_brought_to_another_reader(kind, first):
    reboot = Step(0, "stop", SITE, lasts_s=2), Step(1, "crash", SITE, "program", 25)
    history = with_a_newcomer(kind, (first, PROGRAM), *reboot)
    assert numbers_of(history, first.name) == numbers_of(history, "program") == [1, 2, 3, 4, 5, 6]
    assert breaches_of(history) == []


def test_a_copy_that_a_full_session_has_dropped_fails_its_receipt_and_can_be_replayed():
    filling = Step(0, "crash", SITE, "session", 25), Step(1, "send", SITE, "fill", count=10, amount=250_000)
    history = with_a_newcomer(
        "publish",
        (SESSION,),
        *filling,
        size=250_000,
        senders=[Actor("fill", "mqtt1", SITE, "topic")],
        later=[Step(35, "replay", NEWCOMER)],
        options=("small-limits",),
    )
    receipts = [each.detail for each in history.events if (each.what, each.message) == ("receipt", ("s", 1))]
    assert receipts[0][:2] == (SITE, "failed")
    assert numbers_of(history, "session") == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("first_verdict", [Verdict.ACCEPT, Verdict.IGNORE], ids=lambda each: each.name)
def test_a_validator_neither_strands_nor_reorders_a_newcomers_messages(first_verdict, monkeypatch, caplog):
    calls = itertools.count(1)

    async def validate(_message):
        call = next(calls)
        await trio.sleep(0.01 / call)  # so that concurrent calls end in reverse order
        return first_verdict if call == 1 else Verdict.ACCEPT

    def init_with_validator(self, log, pubsub, *others, init=TopicReceiver.__init__):
        init(self, log, pubsub, *others)
        if machine.get() == SITE:
            pubsub.validators.by_topic["data.topic.s"] = [Validator(validate, 1_024, 10)]

    monkeypatch.setattr(TopicReceiver, "__init__", init_with_validator)
    history = with_a_newcomer("mqtt2", (PROGRAM,))
    # Each message comes once, so a validator that ignores it has refused it, and its author reports that.
    assert numbers_of(history, "program") == [1, 2, 3, 4, 5, 6][first_verdict is Verdict.IGNORE :]
    assert ("a validator of the topic refused it" in caplog.text) == (first_verdict is Verdict.IGNORE)
    assert next(calls) > 6


def test_a_program_that_crashes_with_a_gossiped_message_gets_it_again_before_later_ones():
    stuck, crash = Step(14, "stuck", SITE, "program", 11), Step(22, "crash", SITE, "program", 5)
    history = with_a_newcomer("mqtt2", (PROGRAM, SESSION), stuck, later=[crash])
    assert numbers_of(history, "program") == [1, 2, 3, 4, 5, 6]


@pytest.mark.long_except("publish")
@pytest.mark.parametrize("kind", ["mqtt2", "publish"])
def test_a_program_gets_no_repeat_when_another_one_crashes_with_a_gossiped_message(kind):
    readers = PROGRAM, Actor("other", "program", SITE, "topic")
    stuck = (Step(14, "stuck", SITE, each.name, 12) for each in readers)
    history = with_a_newcomer(kind, readers, *stuck, later=[Step(22, "crash", SITE, "other", 10)])
    assert numbers_of(history, "program") == [1, 2, 3, 4, 5, 6]
