from types import SimpleNamespace
from unittest.mock import Mock

from dep2p.daemon.mqtt.shared_jobs import BACKLOG_FULL
from dep2p.daemon.mqtt.taken_messages import TakenMessages
from dep2p.protocols.mqtt.lane_places import LanePlaces


def arrival(number):
    source = SimpleNamespace(key="ann", lane=0, window=SimpleNamespace(epoch=b"epoch"))
    return SimpleNamespace(message=SimpleNamespace(id=b"id"), source=source, place=None, number=number, refusal=None)


def test_a_refusal_of_gossips_copy_fails_the_lanes_copy_and_not_its_replay():
    taken = TakenMessages(LanePlaces(Mock()), LanePlaces(Mock()))
    taken.note_gossiped(b"id", was_dropped=True)
    assert not taken.record_if_new_from_program(first := arrival(1), is_stored=True)
    assert first.refusal == BACKLOG_FULL
    assert taken.record_if_new_from_program(arrival(2), is_stored=True)


def test_the_lanes_copy_after_gossips_is_still_for_workers_and_its_place_is_stored():
    places = LanePlaces(Mock())
    taken = TakenMessages(places, LanePlaces(Mock()))
    taken.note_gossiped(b"id", was_dropped=False)
    assert not taken.came_before(arrival(1))
    assert not taken.record_if_new_from_program(arrival(1), is_stored=True)
    restarted = TakenMessages(LanePlaces(Mock()), places)
    assert not restarted.record_if_new_from_program(arrival(1), is_stored=True)
