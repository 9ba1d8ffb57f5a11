"""The door's invariant, in every order in which three writes and their values can arrive."""

from itertools import permutations

import pytest

from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.routing import RouteTarget, TopicRoute
from dep2p.protocols.mqtt.value_door import StampedMessage, ValueDoor, ValueVersion

STAMPS = (1, 2, 3)
EVENTS = [(kind, stamp) for kind in ("message", "value") for stamp in STAMPS]
ROUTE = TopicRoute("a", False, [RouteTarget("session", 1, False, ())], [], [])


class ModelSite:
    """One topic with one session. It is the door's table and its copy."""

    def __init__(self, events, qos, awaited):
        self.got, self.stored = [], None
        door = ValueDoor(self, self, lambda _route, message, _now: self.got.append(int(message.payload)))
        for kind, stamp in events:
            write = StampedMessage(MqttMessage(b"a", b"%d" % stamp, qos, True), ValueVersion(stamp, 0, b"author"))
            if kind == "message":
                door.take_message(ROUTE, write, 0)
            elif self.stored is None or write.version > self.stored.version:
                self.stored = write
                door.take_value(ROUTE, awaited)
            door.settle(0)
        for debt in list(door.held.values()):
            door.release(debt, is_site_gone=False)
        door.settle(0)

    def route(self, _topic):
        return ROUTE

    def version_of(self, _name):
        return self.stored and self.stored.version

    def value_of(self, _name):
        return self.stored

    def site_with_sequel(self, _name, _loser):
        return None


def messages_in(events):
    return [stamp for kind, stamp in events if kind == "message"]


@pytest.mark.parametrize("awaited", [None, "author"])
@pytest.mark.parametrize("remembered", [1, 100])
def test_each_message_arrives_and_the_winner_comes_last(monkeypatch, awaited, remembered):
    monkeypatch.setattr("dep2p.protocols.mqtt.value_door._REMEMBERED_MAX", remembered)
    for count in range(1, len(EVENTS) + 1):
        for events in (each for each in permutations(EVENTS, count) if ("value", 3) in each):
            got = ModelSite(events, 1, awaited).got
            assert set(got) >= set(messages_in(events)), events
            assert got[-1] == 3, events


def test_values_neither_overtake_nor_repeat_the_messages_of_a_log():
    for events in (each for each in permutations(EVENTS) if tuple(messages_in(each)) == STAMPS):
        assert tuple(ModelSite(events, 1, "author").got) == STAMPS, events


@pytest.mark.parametrize("awaited", [None, "author"])
def test_qos_0_of_one_site_never_goes_back_or_repeats(awaited):
    for events in permutations(EVENTS):
        got = ModelSite(events, 0, awaited).got
        assert got == sorted({*got, 3}), events
