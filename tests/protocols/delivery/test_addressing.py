"""Who gets a message, by the rows that the members have declared."""

from dep2p.protocols.delivery.addressing import TopicMember, address
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, RowState

ENDED = ReaderRow("a", state=RowState.CLOSED)
WORKER = ReaderRow("a", ReaderKind.WORKER, group="crew")
ENDED_WORKER = WORKER.in_state(RowState.CLOSED)
AWAY_S = {"ann": 59, "bob": 599, "cat": 600}


def among(**rows):
    return address([TopicMember(name, each, True, 0) for name, each in rows.items()], 60)


def test_a_viewer_gets_no_copy_and_an_ended_subscription_a_plain_one():
    found = among(ann=[ReaderRow("a", ReaderKind.VIEWER)], bob=[ENDED])
    assert (found.viewers, found.readers, found.plain, found.closing) == (["ann"], ["bob"], ["bob"], ["bob"])


def test_a_group_rests_only_while_it_has_no_other_worker():
    assert among(ann=[ENDED_WORKER]).resting == {WORKER.group_key: ["ann"]}
    assert among(ann=[ENDED_WORKER], bob=[WORKER]).resting == {}


def test_beside_an_undeclared_reader_a_worker_gets_an_awaited_copy_instead_of_a_job():
    other_group = ReaderRow("a", ReaderKind.WORKER, RowState.CLOSED, "other")
    found = among(ann=[WORKER, ENDED], bob=[ReaderRow("a", ReaderKind.UNDECLARED)], cat=[other_group])
    assert "ann" in found.readers
    assert (found.closing, found.groups, found.resting) == ([], {}, {})


def test_a_member_that_is_long_absent_gets_a_spare_copy_until_that_would_expire():
    found = address([TopicMember(name, [ReaderRow("a")], False, away_s) for name, away_s in AWAY_S.items()], 60, 600)
    assert (found.readers, found.long_absent, found.lapsed) == (["ann"], ["bob"], ["cat"])
