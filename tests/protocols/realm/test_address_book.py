"""The address book at the sizes and ages that whole nodes take too long for."""

from collections import Counter

import pytest

from dep2p.protocols.realm.absent_members import HEARSAY_MAX
from dep2p.protocols.realm.address_book import LONG_ABSENCE_S, ROUND_DIALS, ROUND_S
from dep2p.protocols.realm.table_events import (
    BookLoaded,
    PeerUnverified,
    PeerVerified,
    ProbePeer,
    RecordsLoaded,
    RosterChanged,
    SearchRequested,
)
from tests.protocols.realm.member_table_setup import KEYS, OWN, A, B, envelope, give, invented, table

DAY = 86_400.0


def started(earlier=None, now=0.0, **options):
    made = table(**options)
    if earlier is not None:
        made.handle(BookLoaded(earlier.book_contents(now)), 0.0)
        made.handle(RecordsLoaded(tuple(earlier.stored())), 0.0)
    made.handle(SearchRequested(), 0.0)
    return made


def met(own, member, now=0.0, **options):
    own.handle(PeerVerified(1, member.peer_id, options.pop("dialed", None)), now)
    give(own, envelope(member, 1, **options), now=now)
    own.handle(PeerUnverified(1, member.peer_id), now)


def dials(own, start, seconds):
    found, now = [], start
    while now < start + seconds:
        found += [effect for effect in own.on_deadline(now) if isinstance(effect, ProbePeer)]
        now = max(own.next_deadline(), now + 0.01)
    return found


def test_an_absent_member_is_dialed_every_25_s_for_months_and_each_hour_for_years():
    own = started()
    met(own, A, addrs=(), dialed="/ip4/198.51.100.1/tcp/9")
    own.handle(PeerVerified(2, B.peer_id), 0.0)
    own.on_deadline(2 * DAY)
    recent = dials(own, LONG_ABSENCE_S - DAY, 3_600)
    assert 144 <= len(recent) <= 300 and set(recent) == {ProbePeer(A.peer_id, ("/ip4/198.51.100.1/tcp/9",))}
    assert len(dials(own, 700 * DAY, 3 * 3_600 - 60)) == 3
    own.handle(PeerUnverified(2, B.peer_id), 701 * DAY)
    assert len(dials(own, 701 * DAY, 3_600)) >= 144, "a node without members tries harder"


def test_many_absent_members_are_all_dialed_at_a_bounded_pace():
    own, members = started(), invented(90)
    for member in members:
        met(own, member)
    own.handle(PeerVerified(2, B.peer_id), 0.0)
    found = dials(own, 2 * DAY, 300)
    assert len(found) <= 300 / ROUND_S * ROUND_DIALS
    assert len(Counter(each.peer for each in found)) == len(members)


def test_the_book_is_bounded_and_strangers_give_way_to_members_that_were_met():
    own = started(members_max=10)
    met(own, A)
    for at, member in enumerate(invented(60)):
        own.on_deadline((at + 1) * 2 * DAY)
        give(own, envelope(member, 1), now=(at + 1) * 2 * DAY)
        assert len(own.book) <= 12
    assert own.member(A.peer_id).state == "down" and not own.counts["book_full"]


def test_hearsay_is_not_listed_and_ends():
    own = started()
    give(own, envelope(A, 1))
    assert dials(own, 2 * DAY, 600) and own.members() == []
    own.on_deadline(LONG_ABSENCE_S + DAY)
    assert not dials(own, LONG_ABSENCE_S + 2 * DAY, 600) and len(own.book) == 0


def test_a_restart_keeps_the_records_of_a_large_realm_and_their_ages():
    own, members = started(members_max=1_000), invented(HEARSAY_MAX + 10)
    give(own, *(envelope(member, 1) for member in members))
    again = started(own, DAY / 2, members_max=1_000)
    again.on_deadline(DAY / 2)
    assert len(again.members()) == len(members)
    again.on_deadline(DAY / 2 + 200)
    assert again.members() == []


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_lone_node_dials_members_that_its_ledger_does_not_list_unless_it_is_removed(is_removed):
    own = started()
    met(own, A)
    own.on_deadline(2 * DAY)
    removed = {OWN.peer_id} if is_removed else set()
    own.handle(RosterChanged((KEYS.member_key,), is_listed=lambda _peer: False, removed=removed), 2 * DAY)
    assert {each.peer for each in dials(own, 2 * DAY, 600)} == (set() if is_removed else {A.peer_id})
