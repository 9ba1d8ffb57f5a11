"""The links between a hub and its leaves, which have no anti-entropy to repair them."""

from random import Random

import pytest

from dep2p.errors import ProtocolError
from dep2p.protocols.realm import table_events as events
from dep2p.protocols.realm.hub_messages import members_frame
from dep2p.protocols.realm.marks import LEAF_MARK
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.protocols.realm.messages import decode_members
from dep2p.protocols.realm.own_record import OwnRecord
from dep2p.protocols.realm.record_store import RecordStore
from dep2p.protocols.wire.frame import FrameDecoder
from tests.protocols.realm.member_table_setup import ADDR, KEYS, OWN, WALL_S, A, all_messages


def table(identity, *marks):
    own = OwnRecord(identity.peer_id, KEYS, identity.sign, features=marks)
    made = MemberTable(own, RecordStore(own.peer, KEYS, records_max=10_000), members_max=10_000, rng=Random(1))
    made.handle(events.ClockObserved(WALL_S), 0.0)
    made.handle(events.AddrsChanged(() if marks else (ADDR,)), 0.0)
    return made


def deliver(effects, sender, receiver):
    for link, message in all_messages(effects):
        deliver(receiver.handle(events.MessageReceived(link, message), 0.0), receiver, sender)


def connect(hub, leaf, link=1):
    greetings = []
    for one, other in ((hub, leaf), (leaf, hub)):
        peer = other.own_record.peer
        one.handle(events.PeerVerified(link, peer), 0.0)
        opened = events.LinkOpened(link, peer, is_leaf=other is leaf)
        greetings.append((one.handle(opened, 0.0), one, other))
    for greeting in greetings:
        deliver(*greeting)


def test_a_leaf_that_gets_the_key_after_the_greeting_still_attaches():
    hub, leaf, new_key = table(OWN), table(A, LEAF_MARK), events.RosterChanged((bytes(32),), lambda _: True, ())
    hub.handle(new_key, 0.0)
    connect(hub, leaf)
    assert not hub.overlay.attached and hub.member(A.peer_id).seq == 0
    deliver(leaf.handle(new_key, 0.0), leaf, hub)
    assert list(hub.overlay.attached) == [A.peer_id] and hub.member(A.peer_id).seq == leaf.own_record.seq


def test_the_last_record_of_a_leaf_counts_although_it_came_too_fast():
    hub, leaf = table(OWN), table(A, LEAF_MARK)
    connect(hub, leaf)
    for port in range(1, 20):
        deliver(leaf.handle(events.AddrsChanged((f"/ip4/192.0.2.9/tcp/{port}",)), 0.0), leaf, hub)
    hub.on_deadline(15.0)
    assert hub.member(A.peer_id).addrs == ("/ip4/192.0.2.9/tcp/19",)


@pytest.mark.parametrize(
    ("kind", "items"),
    [(6, [1]), (7, [[b"p", 17]]), (7, [[b"", 1]]), (8, [["any", "", ""], True]), (9, []), (10, [b"a", b"b", -1])],
)
def test_a_malformed_message_is_a_protocol_error(kind, items):
    (frame,) = FrameDecoder(1_000).feed(members_frame(kind, items))
    with pytest.raises(ProtocolError):
        decode_members(frame)
