"""A member that is up always finds room in the table, and one who invents members takes little from the others."""

from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.realm.anti_entropy import WANTED_PER_LINK_MAX
from dep2p.protocols.realm.dial_line import FRONT_MAX
from dep2p.protocols.realm.hub_choice import DOWN_CONSIDERED
from dep2p.protocols.realm.hub_messages import PresenceReport
from dep2p.protocols.realm.member_record import LIFE_MS, SKEW_MS, MemberRecord, seal_record
from dep2p.protocols.realm.messages import Digest, Records, Summary, Want
from dep2p.protocols.realm.record_store import StoredRecord
from dep2p.protocols.realm.table_events import (
    LinkOpened,
    MessageReceived,
    PeerUnverified,
    PeerVerified,
    ProbePeer,
    RecordsLoaded,
    SearchRequested,
)
from tests.protocols.realm.member_table_setup import (
    ADDR,
    KEYS,
    NOW_MS,
    A,
    B,
    C,
    envelope,
    give,
    invented,
    messages,
    table,
)

FROM_A, FROM_B = 1, 2
EXPIRED_S = (LIFE_MS + SKEW_MS) / 1000 + 1


def linked_table(**options):
    own = table(**options)
    own.handle(LinkOpened(FROM_A, A.peer_id), 0.0)
    own.handle(LinkOpened(FROM_B, B.peer_id), 0.0)
    return own


def record(owner, *marks, state="active", addrs=()):
    return seal_record(MemberRecord(owner.peer_id, addrs, 1, NOW_MS, NOW_MS + LIFE_MS, state, marks), KEYS, owner.sign)


def bring(own, members, link=FROM_A, *marks, now=0.0, **fields):
    return give(own, *(record(each, *marks, **fields).envelope for each in members), link=link, now=now)


def report(own, members, link=FROM_A, *, hops=1, now=0.0):
    return own.handle(MessageReceived(link, PresenceReport({each.peer_id: hops for each in members})), now)


def offer(own, members, link=FROM_A):
    return own.handle(MessageReceived(link, Digest(tuple((each.peer_id, 1) for each in members))), 0.0)


def wanted(effects):
    return [peer for _, message in messages(effects) if isinstance(message, Want) for peer in message.peers]


def ids(members):
    return [each.peer_id for each in members]


def with_records(own, members):
    return [each for each in members if own.overlay.has_record(each.peer_id)]


def test_a_report_fetches_the_record_that_the_quota_has_just_refused():
    own = linked_table(unproved_max=5)
    assert wanted(offer(own, [C])) == [C.peer_id]
    bring(own, [*invented(5), C])
    assert own.member(C.peer_id) is None
    assert wanted(report(own, [C])) == [C.peer_id]
    bring(own, [C])
    assert own.overlay.has_record(C.peer_id)


def test_members_that_are_up_use_none_of_the_quota():
    own, running, absent = linked_table(unproved_max=5), invented(8), invented(6, 2_000)
    report(own, running)
    bring(own, [*running, *absent])
    assert with_records(own, [*running, *absent]) == [*running, *absent[:5]]


def test_ended_runs_come_last_in_a_list_and_are_no_problem():
    own, runs = linked_table(unproved_max=5), invented(5)
    bring(own, runs, FROM_A, "transient")
    bring(own, [C], FROM_B)
    answer = messages(own.handle(MessageReceived(FROM_B, Summary(bytes(32))), 1.0))
    (digest,) = [message for _, message in answer if isinstance(message, Digest)]
    assert {peer for peer, _ in digest.entries[-5:]} == set(ids(runs))
    assert not wanted(offer(own, invented(1, 2_000))) and own.full_introducers() == []


def test_a_stream_of_short_members_in_a_full_table_replaces_only_itself():
    own, absent = linked_table(members_max=20), invented(20)
    bring(own, absent)
    for each in invented(50, 2_000):
        report(own, [each])
        bring(own, [each])
        assert own.overlay.has_record(each.peer_id)
        report(own, [each], hops=0)
    assert with_records(own, absent) == absent[:-1]


def test_inventions_that_are_reported_as_up_shrink_no_share_below_their_own():
    own, absent, made_up = linked_table(members_max=20), invented(16), invented(20, 2_000)
    bring(own, absent)
    report(own, made_up, FROM_B)
    bring(own, made_up, FROM_B)
    assert len(with_records(own, absent)) == len(with_records(own, made_up)) == 10


def test_a_table_full_of_running_inventions_has_room_for_the_members_of_others():
    own, made_up, running = linked_table(members_max=20), invented(20), invented(5, 2_000)
    report(own, made_up, FROM_B)
    bring(own, made_up, FROM_B)
    report(own, running)
    bring(own, running)
    own.handle(PeerVerified(7, C.peer_id), 0.0)
    bring(own, [C])
    assert with_records(own, [*running, C]) == [*running, C]


def test_a_met_member_that_gives_way_stays_listed_as_absent():
    own, met = linked_table(members_max=3), invented(3)
    for connection, each in enumerate(met, 10):
        own.handle(PeerVerified(connection, each.peer_id), 0.0)
        bring(own, [each])
    own.handle(PeerUnverified(11, met[1].peer_id), 1.0)
    own.handle(PeerVerified(20, C.peer_id), 2.0)
    bring(own, [C], now=2.0)
    assert with_records(own, [*met, C]) == [met[0], met[2], C]
    assert own.member(met[1].peer_id).state == "down" and own.listed_count == len(own.members()) == 4


def test_the_book_learns_without_room_what_has_become_of_a_reader():
    own, (staying, leaving, other) = linked_table(unproved_max=2), invented(3, 2_000)
    own.note_readers(ids([staying, leaving]).__contains__)
    bring(own, invented(2))
    assert wanted(offer(own, [staying, leaving, other])) == ids([staying, leaving])
    bring(own, [staying, other])
    bring(own, [leaving], state="left")
    assert own.book.get(staying.peer_id).is_lasting and own.book.get(leaving.peer_id).has_ended
    assert own.book.get(other.peer_id) is None and not wanted(offer(own, [staying, leaving]))


def test_a_reader_is_not_given_up_when_too_many_unmet_members_expire(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.realm.absent_members.HEARSAY_MAX", 0)
    own, (reader, other) = linked_table(), invented(2)
    own.note_readers(reader.peer_id.__eq__)
    bring(own, [reader, other])
    own.on_deadline(EXPIRED_S)
    assert own.book.get(other.peer_id).has_ended and not own.book.get(reader.peer_id).has_ended


def test_a_long_list_is_fetched_as_its_records_arrive(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.realm.anti_entropy.WANTED_PER_LINK_MAX", 8)
    monkeypatch.setattr("dep2p.protocols.realm.anti_entropy.ENTRIES_PER_MESSAGE_MAX", 4)
    own, members = linked_table(), {each.peer_id: each for each in invented(30)}
    asked = wanted(offer(own, members.values()))
    while asked:
        assert len(asked) <= 8 < WANTED_PER_LINK_MAX
        asked += wanted(bring(own, [members[asked.pop(0)]]))
    assert len(own.members()) == 30


def test_a_node_that_is_alone_dials_the_last_member_that_ran_before_the_many_that_have_ended():
    own, runs = linked_table(members_max=1_000), invented(10 * DOWN_CONSIDERED)
    survivor = max(runs, key=lambda each: own.overlay.choice.lot(each.peer_id))
    bring(own, runs, FROM_A, "transient", addrs=(ADDR,))
    report(own, [survivor])
    report(own, [survivor], hops=0)
    dialed = []
    while survivor.peer_id not in dialed:
        dialed += [each.peer for each in own.on_deadline(own.next_deadline()) if isinstance(each, ProbePeer)]
    assert len(dialed) <= 2 * DOWN_CONSIDERED + 2


def test_a_node_that_is_alone_dials_each_of_many_absent_members():
    own, members = table(members_max=1_000), invented(3 * FRONT_MAX)
    stored = [StoredRecord(record(each, "leaf", addrs=(ADDR,)).envelope, True, AddressScope.PUBLIC) for each in members]
    own.handle(RecordsLoaded(tuple(stored)), 0.0)
    own.handle(SearchRequested(), 0.0)
    dialed = []
    while len(dialed) < len(members):
        dialed += [each.peer for each in own.on_deadline(own.next_deadline()) if isinstance(each, ProbePeer)]
    assert set(dialed) == set(ids(members))


def test_an_expired_record_of_a_reader_that_has_left_is_remembered():
    own = linked_table()
    own.note_readers(C.peer_id.__eq__)
    own.handle(MessageReceived(FROM_A, Records((envelope(C, 1, state="left"),), are_lapsed=True)), 0.0)
    assert own.book.get(C.peer_id).has_ended
