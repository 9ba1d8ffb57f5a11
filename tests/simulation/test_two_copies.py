"""A reader that its author has never reached gets a message both by gossip and by the log."""

import pytest
import trio

from dep2p.delivery.audience import ReaderLanes
from dep2p.delivery.topic_receiver import TopicReceiver
from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


@pytest.mark.long_except("mqtt1-readers0", "publish-readers1")
@pytest.mark.parametrize("readers", [["mqtt2"], ["mqtt2", "program"], ["mqtt2", "capture", "shared"]])
@pytest.mark.parametrize("kind", ["mqtt1", "mqtt2", "publish"])
def test_each_reader_gets_one_copy_when_gossip_is_faster_than_the_log(kind, readers, monkeypatch):
    seen_before = []

    async def receive_late(self, arrivals, receive=TopicReceiver.receive):
        await trio.sleep(0.5)
        seen_before.extend(self._pubsub.has_seen(each.message.id) for each in arrivals)
        await receive(self, arrivals)

    monkeypatch.setattr(ReaderLanes, "needs_gossip", lambda *_: True)
    monkeypatch.setattr(ReaderLanes, "ignoring_gossip", lambda _, audience, _lanes: audience.workers)
    monkeypatch.setattr(TopicReceiver, "receive", receive_late)
    actors = tuple(Actor(each, each, 1, "topic") for each in readers)
    steps = (Step(0, "send", 0, "s", count=5),)
    history = simulate(Plan(0, hubs=2, senders=(Actor("s", kind, 0, "topic"),), readers=actors, steps=steps))
    assert any(seen_before)
    for name in readers:
        got = [each.message[1] for each in history.events if (each.who, each.what) == (name, "got")]
        assert got == [1, 2, 3, 4, 5, 6], name
    assert breaches_of(history) == []
