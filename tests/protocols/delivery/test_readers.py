"""A model of the tables of readers: whatever changes and breaks, all directories agree once the links are quiet."""

import random
from collections import deque
from hashlib import sha512
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dep2p.errors import ProtocolError
from dep2p.protocols.delivery.addressing import TopicMember, address
from dep2p.protocols.delivery.readers.directory import UNLISTED, MemberReaders, ReaderDirectory
from dep2p.protocols.delivery.readers.exchange import EqualExchange, HubExchange, LeafExchange
from dep2p.protocols.delivery.readers.own_rows import OwnRows
from dep2p.protocols.delivery.readers.rows import NO_LINEAGE, ReaderKind, ReaderRow, ReaderTable, RowState
from dep2p.protocols.delivery.readers.scope import SCOPE_MAX, is_in_scope, widened
from dep2p.protocols.delivery.readers.wire import (
    HeldStamps,
    TableNews,
    TablesGreeting,
    decode_absences,
    decode_readers_frame,
    encode_readers_frame,
)
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.types import peer_id_bytes, peer_id_from_bytes

TOPICS = ["a", "a.b", "a.c", "b.b", "c"]
FILTERS = [*TOPICS, "a.>", "*.b", ">"]


class Holder:
    def __init__(self, number, is_leaf):
        self.own = peer_id_from_bytes(b"\x00\x24\x08\x01\x12\x20" + number.to_bytes(32))
        self.is_leaf, self.scope, self.ends = is_leaf, (), []
        self.restore({})

    def restore(self, listings):
        self.directory = ReaderDirectory()
        for member, listing in listings.items():
            self.directory.set(member, listing)

    def set(self, member, listing):
        if self.directory.set(member, listing) is None:
            return
        for end in self.ends if member == self.own or not self.is_leaf else ():
            end.tell(member)

    def declare(self, rows, above=0):
        version = max(above, self.directory.get(self.own).table.version) + 1
        table = ReaderTable(version, rows, sha512(ReaderTable(version, rows).signed_text("")).digest())
        self.set(self.own, MemberReaders(table, rows))

    def offered(self):
        return list(self.directory.members)

    def away_s(self, member):
        return None

    def lineage(self, member):
        return NO_LINEAGE

    def has_just_left(self, member):
        return False

    def is_gone(self, member):
        return False

    def take_table(self, member, news):
        held = self.directory.get(member).table
        if news.table.stamp > held.stamp and member == self.own:
            self.declare(held.rows, news.table.version)
        elif news.table.stamp > held.stamp:
            self.take_listing(member, news)

    def take_listing(self, member, news):
        self.set(member, MemberReaders(news.table, news.table.rows))

    def take_excerpt(self, member, news):
        if news.table.rows:
            self.take_listing(member, news)
        else:
            self.set(member, UNLISTED)


class Wire:
    def __init__(self, one, other):
        self.nodes, self.in_flight, self.size_bytes = (one, other), (deque(), deque()), 0
        if one.is_leaf:
            self.ends = LeafExchange(one, other.own, one.scope), HubExchange(other, one.own)
        else:
            self.ends = EqualExchange(one, other.own), EqualExchange(other, one.own)
        for node, end in zip(self.nodes, self.ends, strict=True):
            node.ends.append(end)

    def cut(self):
        for node, end in zip(self.nodes, self.ends, strict=True):
            node.ends.remove(end)

    def write(self, side):
        if messages := self.ends[side].take(200):
            self.in_flight[side].append(encode_readers_frame(messages))
            self.size_bytes += len(self.in_flight[side][-1])

    def read(self, side):
        if not self.in_flight[side]:
            return False
        for message in decode_readers_frame(Frame(FrameType.NOTIFY, 0, 0, self.in_flight[side].popleft()[12:])):
            self.ends[1 - side].handle(message)
        return True


def settle(wires):
    while any([wire.write(side) or wire.read(side) for wire in wires for side in (0, 1)]):
        pass


@pytest.mark.parametrize("seed", range(40))
def test_directories_agree_after_changes_cuts_and_restores(seed):
    rng, nodes = random.Random(seed), [Holder(number, number > 2) for number in range(6)]
    wires = [Wire(nodes[one], nodes[other]) for one, other in [(0, 1), (1, 2), (3, 0), (4, 2), (5, 2)]]
    backups = {node: {} for node in nodes}
    for _ in range(400):
        node, choice = rng.choice(nodes), rng.random()
        if choice < 0.1:
            kind = rng.choice([ReaderKind.PROGRAM, ReaderKind.CAPTURE])
            node.declare(tuple(ReaderRow(each, kind) for each in sorted(rng.sample(FILTERS, rng.randrange(3)))))
        elif choice < 0.15 and node.is_leaf and not is_in_scope(node.scope, topic := rng.choice(TOPICS)):
            node.scope = widened(node.scope, topic)
            node.ends[0].ask(node.scope)
        elif choice < 0.17:
            backups[node] = dict(node.directory.members)
        elif choice < 0.21:
            if rng.random() < 0.5:
                node.restore(backups[node])
            wires = [each.cut() or Wire(*each.nodes) if node in each.nodes else each for each in wires]
        else:
            rng.choice([Wire.write, Wire.read])(rng.choice(wires), rng.randrange(2))
    settle(wires)
    for node in nodes:
        assert all(end.confirmed == node.scope for end in node.ends if node.is_leaf)
        for owner in (each for each in nodes if each is not node):
            declared = owner.directory.get(owner.own)
            assert node.directory.get(owner.own).rows == declared.within(node.scope if node.is_leaf else [">"])


def test_a_leaf_among_a_thousand_holds_one_row_and_wakes_with_one_digest():
    hub, leaves = Holder(0, False), [Holder(1 + number, True) for number in range(1_000)]
    hub.declare((ReaderRow("devices.*.temp", ReaderKind.CAPTURE),))
    for number, leaf in enumerate(leaves):
        leaf.scope = (f"devices.{number}.temp",)
        leaf.declare((ReaderRow(f"devices.{number}.set"),))
        settle([wire := Wire(leaf, hub)])
        wire.cut()
    settle([wake := Wire(leaves[7], hub)])
    assert list(leaves[7].directory.members) == [leaves[7].own, hub.own]
    assert list(hub.directory.of_topic("devices.7.set")) == [leaves[7].own]
    assert wake.ends[0].confirmed == leaves[7].scope and wake.size_bytes < 80


@given(st.lists(st.lists(st.sampled_from("abcde"), min_size=1, max_size=20).map(".".join), min_size=20, max_size=60))
def test_a_scope_stays_small_and_keeps_every_topic(topics):
    scope = ()
    for topic in topics:
        scope = scope if is_in_scope(scope, topic) else widened(scope, topic)
    assert len(scope) <= SCOPE_MAX and all(is_in_scope(scope, each) for each in topics)


def test_a_row_outlasts_a_reboot_but_not_its_program():
    row, first = ReaderRow("a"), OwnRows([], 0, shutdown_s=15, return_s=60)
    first.update([row], 0)
    stored = first.update([], 100)
    assert stored == (row.in_state(RowState.CLOSED),) and first.update([], first.next_change_s()) == ()
    found = [address([TopicMember("ann", list(stored), is_up, 0)], 60) for is_up in (True, False)]
    assert [(each.readers, each.closing) for each in found] == [(["ann"], ["ann"]), (["ann"], [])]
    second = OwnRows(stored, 0, shutdown_s=15, return_s=60)
    assert second.update([], 30) == (row,) and second.update([], second.next_change_s()) == ()


class TimedHolder(Holder):
    """Counts absences at the time 0."""

    def away_s(self, member):
        since_s = self.directory.get(member).away_since_s
        return None if since_s is None else -since_s

    def take_listing(self, member, news):
        self.set(member, MemberReaders(news.table, news.table.rows, -news.away_s))


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_leaf_learns_of_a_return_that_its_hub_has_heard_of_late(is_connected):
    hub, leaf, rows = TimedHolder(0, False), TimedHolder(1, True), (ReaderRow("a", ReaderKind.PROGRAM),)
    leaf.scope, (recent, old) = ("a",), (Holder(number, True).own for number in (2, 3))
    for member, away_s in (recent, 3_600), (old, 900_000):
        hub.set(member, MemberReaders(ReaderTable(1, rows), rows, -away_s))
    settle([wire := Wire(leaf, hub)])
    hub.set(old, MemberReaders(ReaderTable(1, rows), rows, -86_400))
    if not is_connected:
        wire.cut()
        wire = Wire(leaf, hub)
    settle([wire])
    assert (leaf.away_s(recent), leaf.away_s(old)) == (3_600, 86_400)


def test_a_leaf_that_reconnects_is_not_sent_the_tables_that_it_holds():
    hub, leaf, rows = Holder(0, False), Holder(1, True), (ReaderRow("a"),)
    leaf.scope = ("a",)
    hub.set(Holder(2, True).own, MemberReaders(ReaderTable(1, rows), rows))
    settle([wire := Wire(leaf, hub)])
    wire.cut()
    leaf.take_excerpt = Mock()
    settle([Wire(leaf, hub)])
    leaf.take_excerpt.assert_not_called()


def test_a_neighbour_that_sends_an_outdated_table_of_a_gone_member_gets_the_last_one():
    node, neighbour, gone, rows = Holder(0, False), Holder(1, False), Holder(2, True).own, (ReaderRow("a"),)
    last, outdated = ReaderTable(2, (), bytes(64)), ReaderTable(1, rows, bytes(64))
    node.set(gone, MemberReaders(last, is_gone=True))
    node.offered = list
    settle([wire := Wire(node, neighbour)])
    neighbour.set(gone, MemberReaders(outdated, rows))
    settle([wire])
    assert neighbour.directory.get(gone).table == last


def test_the_stamps_alone_bring_a_gone_members_last_table():
    node, gone = Holder(0, False), Holder(2, True).own
    node.set(gone, MemberReaders(last := ReaderTable(2, (), bytes(64)), is_gone=True))
    node.offered = list
    end = EqualExchange(node, Holder(1, False).own)
    end.handle(TablesGreeting(bytes(16), False))
    end.handle(HeldStamps({peer_id_bytes(gone): ReaderTable(1, (), bytes(64)).stamp}))
    assert [each.table for each in end.take(10_000) if isinstance(each, TableNews)] == [last]


def test_truncated_absences_are_refused():
    with pytest.raises(ProtocolError, match="truncated"):
        decode_absences(b"\0")
