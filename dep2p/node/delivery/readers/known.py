"""Stores all members' readers with the outbox, so that a publish finds its receivers without asking the network.

Invariant: a change of a member's readers is never on disk without the backfill plans that it has caused. The callbacks
in ``subscribers`` write their plans synchronously with the change, so both share a commit.

Invariant: a member with readers counts as gone only on evidence, such as a record that says so. A missing record is
none: it may have found no room, or not have been saved before a crash. Taking that member for gone would make a receipt
good although its readers never get the message.
"""

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Final

import trio
from msgspec import Struct, msgpack, structs

from dep2p.base.flag import Flag
from dep2p.base.limits import delivery_age_s
from dep2p.errors import ProtocolError
from dep2p.identity import verify
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.realm.membership import Membership
from dep2p.protocols.delivery.addressing import TopicMember
from dep2p.protocols.delivery.readers.differences import Rows, RowSieve
from dep2p.protocols.delivery.readers.directory import UNLISTED, MemberReaders, ReaderDirectory
from dep2p.protocols.delivery.readers.rows import (
    NO_LINEAGE,
    PREDECESSORS_MAX,
    VERSION_MAX,
    Lineage,
    ReaderKind,
    ReaderRow,
    ReaderTable,
    as_level_16,
    from_level_16,
)
from dep2p.protocols.delivery.readers.wire import TableNews
from dep2p.protocols.realm.address_book import LONG_ABSENCE_S
from dep2p.protocols.rights.right_set import RightKind, RightSet
from dep2p.types import PeerId

_NOTE: Final = "readers "
_BYTES_MAX: Final = 256 << 20
"""The memory limit for all tables of readers. The table of a peer that is not known as a member is refused above a
sixteenth of it."""
_TABLES_PER_MEMBER: Final = 2
"""Tables are kept for as many members as are listed, and for as many absent ones again."""
_RECORD_S: Final = 600.0
"""How long a neighbour's word stands for a member whose record has not arrived, and how long the table of a member that
has gone is kept. All members are reviewed this often."""
_LATER_S: Final = 30
"""Two nodes notice the same departure up to this far apart."""
_PAUSE_S: Final = 0.25
_MEMBERS_PER_S: Final = 500
"""The pause after a review grows by a second for this many members in it."""

ListingChanged = Callable[[PeerId, MemberReaders, MemberReaders], None]


class _Hearsay(Struct, frozen=True):
    """What a neighbour has said about a member whose record has not come yet."""

    is_up: bool
    until_s: float


class OwnShares(Struct, frozen=True):
    """The shared subscriptions of this node's MQTT broker."""

    rows: tuple[ReaderRow, ...] = ()
    subscriptions: frozenset[object] = frozenset()
    """The broker's pub/sub subscriptions that only feed unreliable publishes to shared subscriptions. They are not
    declared as readers."""
    site_timeout_s: float = 10.0
    """How long another site may be down before its jobs move."""


class KnownReaders:
    """Keeps the `ReaderDirectory` up to date with received tables, presence and rights. It implements `TableHolder`."""

    def __init__(self, context: DeliveryContext, membership: Membership, hubs: PubSubHubs) -> None:
        self.own: PeerId = membership.rights.own
        self.directory: ReaderDirectory = context.directory
        self.own_shares: OwnShares = OwnShares()
        self.subscribers: list[ListingChanged] = []
        self.usual_ttl_s: float = delivery_age_s(context.limits)
        self.absent_subscriber_s: float = context.limits.pubsub_absent_subscriber_s
        self._context = context
        self._membership = membership
        self._topology = membership.topology
        self._rights = membership.rights
        self._hubs = hubs
        self._hearsay: dict[PeerId, _Hearsay] = {}
        self._gone_since_s: dict[PeerId, float] = {}
        """Both are in the order of their times."""
        self._readable: dict[PeerId, tuple[RightSet, RowSieve]] = {}
        self._needs_review = Flag(trio.Event)
        self._all_due_s = 0.0
        self._rights_version = -1
        self._tables_max = _TABLES_PER_MEMBER * context.limits.members_per_realm_max
        self._topology.note_readers(lambda member: bool(self.directory.get(member).table.rows))

    # Life

    def restore(self) -> None:
        """Load the members' stored readers after a restart."""
        for member, listing in self._context.notes_under(_NOTE, MemberReaders).items():
            self.directory.set(PeerId(member), _converted(listing, from_level_16))
        gone = (member for member, each in self.directory.members.items() if each.is_gone)
        self._gone_since_s = dict.fromkeys(gone, trio.current_time())

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow the members' presence and rights until cancelled."""
        ends = (
            self._membership.subscribe(lambda event: self.review(event.peer)),
            self._rights.subscribe(self._on_rights),
        )
        try:
            task_status.started()
            while True:
                with trio.move_on_at(self._all_due_s):
                    await self._needs_review.wait()
                self._needs_review.clear()
                count = self._review_due()
                await trio.sleep(_PAUSE_S + count / _MEMBERS_PER_S)
        finally:
            for end in ends:
                end()

    def discount_downtime(self) -> None:
        """On a realm's only hub, subtract its own downtime from the time that each member has been away.

        Its leaves could not reconnect meanwhile, and unlike other nodes it keeps no spare copies for readers that it
        learns of late.
        """
        if self._topology.expects_informant():
            return
        ages = self._context.ages
        for member, listing in list(self.directory.members.items()):
            if listing.away_since_s is not None:
                since_s = min(listing.away_since_s + ages.downtime_s, ages.now_s())
                self._set(member, structs.replace(listing, away_since_s=since_s))

    def review_soon(self) -> None:
        """Schedule a review, because any member may have come or gone."""
        self._needs_review.set()

    def _on_rights(self) -> None:
        if self._rights_version == self._membership.roster_version:  # members have only joined
            for member in list(self.directory.restricted):
                self.review(member)
            return
        self._rights_version, self._all_due_s = self._membership.roster_version, 0.0
        for member, listing in list(self.directory.members.items()):
            # No message may fall between a reader and its vacancy.
            if listing.captures or (listing.rows and self._membership.is_replaced(member)):
                self.review(member)
        self.review_soon()

    def _set(self, member: PeerId, new: MemberReaders) -> None:
        """Replace a member's entry. If that changes it, store it and tell the `subscribers`."""
        if (old := self.directory.set(member, new)) is None:
            return
        self._context.note(_NOTE + member, None if new == UNLISTED else msgpack.encode(_converted(new, as_level_16)))
        if new == UNLISTED:
            self._readable.pop(member, None)
        if new.is_gone:
            self._gone_since_s.setdefault(member, trio.current_time())
        else:
            self._gone_since_s.pop(member, None)
        has_first_readers = new.rows and not old.rows and not new.is_transient
        if has_first_readers and member != self.own and not self._topology.is_leaf:
            self._membership.save_soon()  # after a restart, this node may have to dial it
        for each in self.subscribers:
            each(member, old, new)

    # Questions

    @property
    def has_refused_tables(self) -> bool:
        """Whether the directory has ever had no room for a table, and so may lack readers."""
        return self._context.counts["reader_tables_refused"] > 0

    def is_up(self, member: PeerId) -> bool:
        """Whether a member is up. A leaf goes by what its hub has last said, because it holds few records."""
        if member == self.own or self._membership.verified_connection(member) is not None:
            return True
        if self._hubs.is_leaf:
            return bool(self._topology.hubs()) and self.directory.get(member).away_since_s is None
        if member in self._hearsay and not self._topology.has_heard_of(member):
            return self._hearsay[member].is_up
        return self._topology.is_reachable(member)

    def is_gone(self, member: PeerId) -> bool:
        """Whether a member is not expected back, as opposed to offline for a while."""
        if member == self.own:
            return False
        if self._membership.is_removed(member):
            return True
        if self._hubs.is_leaf:
            return self.directory.get(member).is_gone
        if self._topology.is_reachable(member) or self._topology.is_expected_back(member):
            return False
        if self._topology.has_ended(member):
            return True
        if member in self._hearsay:
            return False
        listing = self.directory.get(member)
        return listing.is_transient or not listing.rows or (self.away_s(member) or 0) > LONG_ABSENCE_S

    def may_return(self, member: PeerId, last: MemberReaders) -> bool:
        """Whether a member that `is_gone` may only be cut off. ``last`` is its entry from before it went.

        A leaf without the member's record is not told why it counts as gone.
        """
        if self._membership.is_removed(member) or self._topology.has_left(member):
            return False
        return last.is_transient or self._membership.is_transient(member) or not self._topology.has_heard_of(member)

    def lineage(self, member: PeerId) -> Lineage:
        """Return whether a member was replaced, and whom it has replaced."""
        if self._hubs.is_leaf:
            # The removal can come before the hub's news of the table.
            is_replaced_here = self._membership.is_replaced(member)
            return Lineage(is_replaced=True) if is_replaced_here else self.directory.get(member).lineage
        is_replaced = self._membership.is_replaced
        replaced = [each for each in self._membership.predecessors(member) if is_replaced(each)]
        found = Lineage(is_replaced(member), tuple(replaced[-PREDECESSORS_MAX:]))
        return NO_LINEAGE if found == NO_LINEAGE else found  # only the default itself is left out on the wire

    def successors(self) -> dict[str, PeerId]:
        """Return the member that has taken the place of each replaced one."""
        peers = {*self.directory.members, *(each.peer for each in self._membership.members())}
        return {replaced: peer for peer in sorted(peers) for replaced in self.lineage(peer).predecessors}

    def away_s(self, member: PeerId) -> int | None:
        """Return for how many seconds a member has been offline; None if it is online."""
        since_s = self.directory.get(member).away_since_s
        return None if since_s is None else max(0, int(self._context.ages.now_s() - since_s))

    def has_just_left(self, member: PeerId) -> bool:
        """Whether a member is offline, and not for so long that its subscriptions would get a gap."""
        away_s = self.away_s(member)
        return away_s is not None and away_s < self._context.limits.pubsub_absent_subscriber_s

    def members_of(self, topic: str) -> list[TopicMember]:
        """Return the other members that have readers of a topic, and the right to subscribe to it."""
        found: list[TopicMember] = []
        for member, rows in self.directory.of_topic(topic).items():
            if member != self.own and not self._is_denied(member, topic) and not self.is_gone(member):
                able = [each for each in rows if each.kind is not ReaderKind.SHARE or self.may_open(member, topic)]
                found.append(TopicMember(member, able, self.is_up(member), self.away_s(member) or 0))
        return found

    def _is_denied(self, member: PeerId, topic: str) -> bool:
        return self._rights.lacks(member, RightKind.SUBSCRIBE, topic) or self._rights.is_shut_out(member)

    def may_read(self, member: PeerId, topic: str) -> bool:
        """Whether nothing that this node knows denies a member the right to a topic, or the key to it."""
        return not self._is_denied(member, topic) and self.may_open(member, topic)

    def may_open(self, member: PeerId, topic: str) -> bool:
        """Whether a member's role may decrypt a topic. True also if the topic is unsealed or the role is unknown."""
        audience = self._membership.sealer.audience_of("topic", topic)
        role = None if audience is None else self._membership.role_of(member)
        return role is None or audience in role.audiences

    def offered(self) -> list[PeerId]:
        """Return the members whose signed tables this node passes on. A leaf passes on only its own."""
        members = [self.own] if self._hubs.is_leaf else self.directory.members
        listings = ((member, self.directory.get(member)) for member in members)
        return [member for member, each in listings if each.table.signature and not each.is_gone]

    # Changes

    def declare(self, rows: tuple[ReaderRow, ...], *, above: int = 0) -> None:
        """Sign and announce this node's table of readers, with a version higher than both its last one and
        ``above``."""
        version = min(VERSION_MAX, max(above, self.directory.get(self.own).table.version) + 1)
        signature = self._context.sign(ReaderTable(version, rows).signed_text(self._context.realm_id))
        self._list(self.own, ReaderTable(version, rows, signature), away_s=None, is_gone=False)

    def take_table(self, member: PeerId, news: TableNews) -> None:
        """Store a member's table of readers if it is newer. Raises ProtocolError if its signature is wrong."""
        table, held = news.table, self.directory.get(member).table
        self._take_absence(member, news)
        if table.stamp <= held.stamp or self._membership.is_removed(member):
            return
        if not verify(member, table.signed_text(self._context.realm_id), table.signature):
            raise ProtocolError("a table of readers does not have its member's signature")
        if member == self.own:  # this node was restored, or keeps nothing on disk
            self.declare(held.rows, above=table.version)
        elif self._has_room(member, table):
            if not self._topology.has_heard_of(member):
                self._hearsay.pop(member, None)
                self._hearsay[member] = _Hearsay(news.away_s is None, trio.current_time() + _RECORD_S)
            is_up = self.is_up(member)
            away_s = None if is_up else news.away_s or 0
            self._list(member, table, away_s=away_s, is_gone=not is_up and self.is_gone(member))

    def take_excerpt(self, member: PeerId, news: TableNews) -> None:
        """On a leaf, store the part of a member's table that the hub has sent."""
        self._take_absence(member, news)
        if not (news.table.rows or news.is_gone):
            self._set(member, UNLISTED)
        elif self._has_room(member, news.table):
            self._list(member, news.table, away_s=news.away_s, is_gone=news.is_gone, lineage=news.lineage)

    def _take_absence(self, member: PeerId, news: TableNews) -> None:
        """Shorten a member's absence if the neighbour has seen it later than this node has."""
        away_s = self.away_s(member)
        if away_s is not None and news.away_s is not None and news.away_s + _LATER_S < away_s:
            since_s = self._context.ages.now_s() - news.away_s
            self._set(member, structs.replace(self.directory.get(member), away_since_s=since_s))

    def take_inferred(self, member: PeerId, rows: tuple[ReaderRow, ...], away_s: float | None) -> None:
        """Store the readers inferred from pub/sub for a member that has declared none. Any signed table replaces
        them."""
        is_gone = not self._hubs.is_leaf and self.is_gone(member)
        if rows or is_gone:
            self._list(member, ReaderTable(0, rows), away_s=away_s, is_gone=is_gone)
        else:
            self._set(member, UNLISTED)

    def _has_room(self, member: PeerId, table: ReaderTable) -> bool:
        has_record = self._hubs.is_leaf or self._topology.has_heard_of(member)
        is_known = has_record or self._membership.rights_of(member) is not None
        has_place = (
            len(self.directory.members) < self._tables_max
            or member in self.directory.members
            or has_record
            or self._topology.is_reachable(member)
        )
        size_bytes = self.directory.size_bytes + table.size_bytes - self.directory.get(member).table.size_bytes
        if has_place and size_bytes <= (_BYTES_MAX if is_known else _BYTES_MAX // 16):
            return True
        self._context.counts["reader_tables_refused"] += 1
        return False

    def review(self, member: PeerId) -> None:
        """Update a member's entry in the directory from its current presence and rights."""
        listing = self.directory.members.get(member)
        if listing is not None and self._membership.is_loaded:  # until then, every member would seem to be gone
            # A leaf without a hub cannot see who is up, and takes nobody for absent because of that.
            is_up = listing.away_since_s is None if self._hubs.is_leaf else self.is_up(member)
            self._list(member, listing.table, away_s=None if is_up else 0, is_gone=self.is_gone(member))

    def review_departed(self, topic: str) -> None:
        """Update the entries that still list readers of a topic although their members have gone."""
        for member in [each for each in self.directory.of_topic(topic) if self.is_gone(each)]:
            self.review(member)

    def review_all(self) -> None:
        """Update every member's entry, and remove those that have been gone for `_RECORD_S`, unless forgotten."""
        self._all_due_s = 0.0
        self._review_due()

    def _review_due(self) -> int:
        """Review the members that are or were online, or all of them if that is due. Return their number."""
        now, directory = trio.current_time(), self.directory
        unconfirmed = list(takewhile(lambda each: self._hearsay[each].until_s <= now, self._hearsay))
        for member in unconfirmed:
            del self._hearsay[member]
        if now >= self._all_due_s or self._topology.is_leaf:  # a leaf has few, and its role may have changed
            self._all_due_s, due = now + _RECORD_S, list(directory.members)
            self._drop_surplus()
        else:
            due = list(dict.fromkeys((*directory.online, *self._topology.members_up(), *unconfirmed)))
        for member in due:
            self.review(member)
        for member in list(takewhile(lambda each: self._gone_since_s[each] + _RECORD_S <= now, self._gone_since_s)):
            if self._topology.is_forgotten(member) and not self._hubs.is_leaf:
                # A member that was away may bring an older table, and only this one can correct it.
                del self._gone_since_s[member]
                self._gone_since_s[member] = now
            else:
                self._set(member, UNLISTED)
        return len(due)

    def _drop_surplus(self) -> None:
        """Drop the tables beyond the limit whose members have no record and have been away longest; captures last."""
        directory = self.directory
        surplus = len(directory.members) - len(self._gone_since_s) - self._tables_max
        if surplus <= 0 or self._hubs.is_leaf or not self._membership.is_loaded:
            return
        away = (each for each in directory.members if each not in directory.online and each not in self._gone_since_s)
        unknown = [each for each in away if not self._topology.has_heard_of(each)]
        unknown.sort(key=lambda each: (each in directory.capturing, directory.get(each).away_since_s))
        for member in unknown[:surplus]:
            self._context.counts["reader_tables_refused"] += bool(directory.get(member).rows)
            self._set(member, UNLISTED)

    def _list(
        self, member: PeerId, table: ReaderTable, *, away_s: float | None, is_gone: bool, lineage: Lineage | None = None
    ) -> None:
        since_s = self.directory.get(member).away_since_s
        if away_s is None:
            since_s = None
        elif since_s is None:
            since_s = self._context.ages.now_s() - away_s
        rows = () if is_gone else self._allowed(member, table.rows)
        lineage = lineage or self.lineage(member)
        self._set(member, MemberReaders(table, rows, since_s, is_gone, lineage, self._is_transient(member)))

    def _is_transient(self, member: PeerId) -> bool:
        if self._topology.has_heard_of(member):
            return not self._topology.is_expected_back(member)
        return self.directory.get(member).is_transient

    def _allowed(self, member: PeerId, rows: tuple[ReaderRow, ...]) -> tuple[ReaderRow, ...]:
        rights = self._membership.rights_of(member) or self._membership.lapsed_rights_of(member)
        if rights is None:  # a leaf has few certificates, and its hub has checked
            return rows if self._hubs.is_leaf or member == self.own else ()
        if rights.allows(RightKind.SUBSCRIBE) and rights.allows_some(RightKind.QUEUE_HOST):
            return rows
        if member not in self._readable or self._readable[member][0] != rights:
            self._readable[member] = rights, RowSieve(partial(_may_read, rights))
        return self._readable[member][1].of(rows)


def _converted(listing: MemberReaders, convert: Callable[[Rows], Rows]) -> MemberReaders:
    table = listing.table.converted(convert)
    rows = table.rows if listing.rows is listing.table.rows else convert(listing.rows)
    return structs.replace(listing, table=table, rows=rows)


def _may_read(rights: RightSet, row: ReaderRow) -> bool:
    if row.is_capture:
        return rights.allows(RightKind.SUBSCRIBE, row.filter) and rights.allows_some(RightKind.QUEUE_HOST)
    return bool(rights.within(RightKind.SUBSCRIBE, row.filter))
