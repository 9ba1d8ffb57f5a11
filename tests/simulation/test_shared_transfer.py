"""An MQTT session and a program of one node share a transfer, and neither decides what the other gets."""

import pytest

from dep2p.node.delivery.receiving.topic_receiver import TopicReceiver
from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.two_copies_setup import numbers_of
from tests.simulation.virtual import simulate

SESSION, PROGRAM = Actor("session", "mqtt2", 1, "topic"), Actor("program", "program", 1, "topic")


def publish(at_s, count, size=250_000):
    """A session has room for eight of the default size."""
    return Step(at_s, "send", 0, "s", count=count, amount=size)


def run(readers, *steps, hubs=2, ttl_s=86_400):
    senders = (Actor("s", "publish", 0, "topic", ttl_s=ttl_s),)
    history = simulate(Plan(0, hubs=hubs, senders=senders, readers=readers, steps=steps, options=("small-limits",)))
    assert breaches_of(history) == []
    return history


@pytest.mark.long_except("kill-2")
@pytest.mark.parametrize("hubs", [1, 2])
@pytest.mark.parametrize("outage", ["stop", "kill", "power-cut"])
def test_a_program_gets_what_a_full_session_has_dropped_after_a_restart(outage, hubs):
    steps = Step(0, "crash", 1, "session", lasts_s=90), Step(1, outage, 1, lasts_s=40), publish(6, 12)
    history = run((SESSION, PROGRAM), *steps, hubs=hubs)
    assert len(numbers_of(history, "session")) < 13
    assert numbers_of(history, "program") == list(range(1, 14))


@pytest.mark.long_except("kill")
@pytest.mark.parametrize("outage", ["stop", "kill"])
def test_sessions_do_not_get_a_refused_message_that_comes_again_for_a_program(outage):
    history = run(
        (SESSION, PROGRAM, Actor("healthy", "mqtt2", 1, "topic")),
        Step(0, "crash", 1, "session", lasts_s=10),
        publish(1, 8),
        Step(5, "stuck", 1, "program", lasts_s=35),
        publish(6, 4),
        publish(16, 2, size=0),
        Step(22, outage, 1, lasts_s=3),
    )
    assert numbers_of(history, "session") == [*range(1, 9), 13, 14, 15]
    assert numbers_of(history, "healthy") == list(range(1, 16))
    failed = [each.message[1] for each in history.events if each.what == "receipt" and each.detail[1] == "failed"]
    assert failed == [9, 10, 11, 12]


def test_a_program_gets_the_message_that_was_committed_while_its_node_stopped(monkeypatch):
    committed = []

    async def keep_slowly(self, arrivals, keep=TopicReceiver._keep):
        is_done = await keep(self, arrivals)
        while not committed and self._pubsub.logged.programs(arrivals[0].message.topic):
            await self._programs.seats.verdicts.room.wait()
        committed.append(self._context.is_draining)
        return is_done

    monkeypatch.setattr(TopicReceiver, "_keep", keep_slowly)
    history = run((SESSION, PROGRAM), publish(1, 1, size=0), Step(2, "stop", 1, lasts_s=3))
    assert committed[0]
    assert numbers_of(history, "program") == [1, 2]


@pytest.mark.long_except("readers0")
@pytest.mark.parametrize("readers", [(PROGRAM,), (SESSION, PROGRAM)])
def test_what_expires_between_the_returns_of_a_node_and_its_program_is_a_gap(readers):
    outages = Step(1, "stop", 1, lasts_s=2), Step(2, "crash", 1, "program", lasts_s=35)
    history = run(readers, *outages, publish(8, 3, size=0), publish(42, 2, size=0), ttl_s=10)
    assert [each.detail.count for each in history.events if each.what == "gap"] == [3]
