"""Which pending messages an author leaves to the repair between the copies of a capture."""

from unittest.mock import Mock

import pytest
import trio

from dep2p.node.delivery.absent.spare_copies import SpareCopies
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.lanes import MAIN_LANE, TOPIC_LANES
from dep2p.protocols.delivery.states import DeliveryState


def copy_for(peer, state=DeliveryState.SENDING, topic="a.b", created_s=0.0):
    return Receipt(b"", 0, b"", created_s, peer=peer, name=topic, topic=topic, state=state)


def spare_copies(*, is_up, has_spare_room=True):
    log, known = Mock(), Mock(own="author", subscribers=[], is_up=Mock(return_value=is_up))
    log.bounds = Mock(has_spare_room=has_spare_room, is_full=Mock(return_value=False))
    return SpareCopies(log, lambda _peer, _topic, _holders: True, known), log.lane().drop, known


@pytest.mark.parametrize(
    ("holder", "has_spare_room", "is_dropped"), [("hub", True, True), ("author", True, False), ("author", False, True)]
)
def test_the_authors_own_copy_counts_only_when_room_is_short(holder, has_spare_room, is_dropped):
    spare, drop, _ = spare_copies(is_up=False, has_spare_room=has_spare_room)
    spare.review([copy_for(holder, DeliveryState.ACKNOWLEDGED), copy_for("laptop")], 1, ())
    assert drop.called == is_dropped


def test_a_spare_message_is_dropped_when_its_member_goes_offline():
    spare, drop, known = spare_copies(is_up=True)
    spare.review([copy_for("hub", DeliveryState.ACKNOWLEDGED), copy_for("laptop")], 1, ())
    assert not drop.called
    known.is_up.return_value = False
    for each in known.subscribers:
        each("laptop", Mock(away_since_s=None), Mock(away_since_s=7.0))
    assert drop.call_count == 1


async def test_only_a_captured_message_that_has_not_arrived_is_on_its_way(autojump_clock):
    def lane(*pending, number=TOPIC_LANES[0]):
        return Mock(lane=number, core=Mock(oldest=next(iter(pending), None)))

    now, log = trio.current_time(), Mock()
    spare = SpareCopies(log, Mock(), Mock())
    log.lanes_of.return_value = lanes = [
        lane(),
        lane(copy_for("hub", created_s=now - 90), number=MAIN_LANE),
        lane(copy_for("hub", topic="other", created_s=now - 80)),
        lane(copy_for("hub", DeliveryState.DELIVERED, created_s=now - 70)),
    ]
    assert spare.bringing_s("hub", "a.>") == 0
    lanes += lane(copy_for("hub", created_s=now - 5)), lane(copy_for("hub", created_s=now - 9))
    assert spare.bringing_s("hub", "a.>") == pytest.approx(9)
