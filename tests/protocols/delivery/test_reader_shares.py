"""Each reader of a shared lane has its own limit."""

import math

from dep2p.protocols.delivery.reader_shares import ReaderShares


def test_a_reader_is_full_only_by_its_own_messages_until_they_are_settled():
    shares = ReaderShares(3, math.inf)
    for number, readers in enumerate(["a", "ab", "a"], 1):
        shares.add(readers, number, 100)
    assert [shares.has_room(each, 100) for each in "abc"] == [False, True, True]
    assert shares.has_room("a", 100, times=2)
    shares.settle(1)
    assert shares.has_room("a", 100)


def test_the_limit_of_bytes_counts_the_new_message():
    shares = ReaderShares(math.inf, 1_000)
    shares.add("a", 1, 600)
    assert shares.has_room("a", 400) and not shares.has_room("a", 401)


def test_a_message_whose_commit_has_failed_takes_no_room():
    shares = ReaderShares(2, math.inf)
    shares.add("a", 1, 100)
    for number in range(2, 50):
        shares.add("a", number, 100)
        assert not shares.has_room("a", 100)
        shares.withdraw("a", number, 100)
        assert shares.has_room("a", 100)


def test_a_large_limit_is_exact_and_takes_little_memory():
    shares = ReaderShares(20_000, math.inf)
    for number in range(1, 20_001):
        assert shares.has_room("a", 1)
        shares.add("a", number, 1)
    assert not shares.has_room("a", 1) and len(shares._shares["a"].runs) <= 1_024
    shares.settle(20_000)
    assert not shares._shares
