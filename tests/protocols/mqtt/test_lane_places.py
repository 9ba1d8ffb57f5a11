"""A broker's record of the messages that its sessions have taken or refused."""

from dep2p.protocols.mqtt.journal import BrokerJournal
from dep2p.protocols.mqtt.lane_places import LanePlaces


def test_no_refusal_is_forgotten_however_many_there_are():
    refused = [("lane", b"run %d" % (each // 20), 2 * (each % 50)) for each in range(320)]
    places = LanePlaces(BrokerJournal())
    for place in refused:
        places.refuse(*place)
    assert all(places.was_refused(*place) for place in refused)


def test_a_span_has_only_consecutive_numbers_of_one_run():
    places = LanePlaces(BrokerJournal())
    for number in (3, 5, 6, 7, 5):
        places.extend_span("lane", b"run", number, is_stored=True)
    assert [each for each in range(10) if places.is_in_span("lane", b"run", each)] == [5, 6, 7]
    assert not places.is_in_span("lane", b"other run", 6)


def test_a_forgotten_member_loses_each_kind_of_record():
    places = LanePlaces(BrokerJournal())
    for lane in ("ann/1", "bob/1"):
        places.advance(lane, b"run", 4, is_stored=True)
        places.extend_span(lane, b"run", 4, is_stored=True)
        places.refuse(lane, b"run", 4)
    places.forget("ann")
    for has in (places.has_passed, places.is_in_span, places.was_refused):
        assert (has("ann/1", b"run", 4), has("bob/1", b"run", 4)) == (False, True)
