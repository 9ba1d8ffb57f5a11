"""The sorted lists of members to dial, which outlast a round, follow each change."""

from random import Random

from dep2p.protocols.realm.address_book import (
    DIAL_BACKOFF,
    LONG_ABSENCE_S,
    ROUND_S,
    AddressBook,
    BookContents,
    BookEntry,
)
from dep2p.protocols.realm.dial_line import FRONT_MAX
from dep2p.protocols.realm.hub_choice import HubChoice
from dep2p.protocols.realm.member_record import MemberRecord

ADDRS = ("/ip4/192.0.2.1/tcp/4001",)


def book_of(ages_s):
    book = AddressBook(Random(1))
    entries = [BookEntry(peer, 1, -age_s, 1.0, addrs=ADDRS, is_lasting=True) for peer, age_s in ages_s.items()]
    book.load(BookContents(0.0, 0, tuple(entries), {}), 0.0)
    return book


def dials_until(book, wanted, end_s):
    dials = []
    while (now := book.next_deadline()) is not None and now <= end_s:
        peers = book.dial_round(lambda entry: entry.peer in wanted, now, with_leaves=False, is_alone=False)
        dials += [(peer, now) for peer in peers]
    return dials


def test_members_that_are_long_gone_do_not_delay_the_retries_of_one_that_has_just_gone_down():
    wanted = {f"retired {number}" for number in range(3 * FRONT_MAX)}
    book = book_of(dict.fromkeys(sorted(wanted), 2 * LONG_ABSENCE_S) | {"server": 0.0})
    book.dial_soon(0.0)
    assert len(dials_until(book, wanted, 600)) == len(wanted)
    book.dial_member_soon("server", 600.0)
    dials = dials_until(book, {*wanted, "server"}, 1_200)
    assert len(dials) >= 600 // (2 * DIAL_BACKOFF.max_s + ROUND_S)


def test_a_member_is_dialed_although_many_went_down_after_it_and_have_returned():
    peers = [f"member {number}" for number in range(3 * FRONT_MAX)]
    book = book_of(dict.fromkeys(peers, 0.0))
    book.dial_soon(0.0)
    assert not dials_until(book, (), 10)
    for peer in peers:
        book.dial_member_soon(peer, 10.0)
    assert dials_until(book, peers[:1], 10) == [(peers[0], 10.0)]


def test_a_leaf_that_keeps_its_first_hub_ranks_each_candidate_once_after_a_new_record():
    choice = HubChoice("leaf", Random(1), is_leaf=True)
    favourite, hub = sorted(("one", "other"), key=choice.lot)

    def offer(peer):
        choice.offer(MemberRecord(peer, ADDRS, 1, 1, 2, "active", ()), ADDRS, carries=True)
        choice.note_presence(peer, is_up=True)

    def choose():
        return choice.choose([hub], lambda _: True, 0.0, serves=False)

    offer(hub)
    offer(favourite)
    assert choose() == [hub]
    offer(hub)
    choice.tried_seeds = [favourite]
    choice.hubs_named(lambda _: True)
    choose()
    assert list(choice.dialable()) == [hub, favourite]
    choice.discard(favourite)
    assert choose() == [hub] and list(choice.dialable()) == [hub]
