"""What one node knows of the readers of all members, also its own: the answer to "who wants this message". Pure.

Invariant: `on_change` has been called for a row before `of_topic` returns it, because `set` is the only way in. The log
relies on that to give a new reader the messages that wait for it before any later one.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import cached_property

from msgspec import Struct

from dep2p.protocols.delivery.lanes import LanePrefixes, prefixes_of
from dep2p.protocols.delivery.readers.filter_index import FilterIndex
from dep2p.protocols.delivery.readers.rows import (
    NO_LINEAGE,
    ORDERED_KINDS,
    Lineage,
    ReaderKind,
    ReaderRow,
    ReaderTable,
    filters_overlap,
    rows_of_topic,
)
from dep2p.protocols.delivery.records import NO_GROUP, GapSubject
from dep2p.types import PeerId


class MemberReaders(Struct, array_like=True, frozen=True, dict=True):
    """The listing of one member. The default is that of a member of which nothing is known."""

    table: ReaderTable = ReaderTable()
    """As it came. It lacks the signature if it is a hub's excerpt."""
    rows: tuple[ReaderRow, ...] = ()
    """Those that count: within the member's rights, and none once it is gone."""
    away_since_s: float | None = None
    """On the `AgeClock`; None while it is up."""
    is_gone: bool = False
    """Whether it is not expected back: it has left, was removed or forgotten, or has no lasting identity."""
    lineage: Lineage = NO_LINEAGE

    @cached_property
    def by_filter(self) -> dict[str, list[ReaderRow]]:
        """The rows of each filter."""
        found: dict[str, list[ReaderRow]] = {}
        for row in self.rows:
            found.setdefault(row.filter, []).append(row)
        return found

    @cached_property
    def group_keys(self) -> list[bytes]:
        """The groups in which it works."""
        return [each.group_key for each in self.rows if each.is_worker]

    @cached_property
    def captures(self) -> tuple[ReaderRow, ...]:
        """The rows of its capturing queues."""
        return tuple(each for each in self.rows if each.is_capture)

    @cached_property
    def lane_prefixes(self) -> LanePrefixes:
        """What separates its readers into lanes."""
        return LanePrefixes(
            prefixes_of(each.filter for each in self.rows if each.kind in ORDERED_KINDS),
            prefixes_of(each.filter for each in self.rows if each.kind is ReaderKind.SESSIONS),
        )

    @cached_property
    def _shared_roots(self) -> frozenset[str]:
        root_of = self.lane_prefixes.root_of
        readers = Counter(root_of(each.filter) for each in self.rows if each.kind in ORDERED_KINDS)
        of_programs = {root_of(each.filter) for each in self.rows if each.kind is ReaderKind.PROGRAM}
        return frozenset(root for root in of_programs if readers[root] > 1)

    def programs_of(self, subject: GapSubject) -> list[ReaderRow]:
        """Return the rows of the programs that a gap concerns; none for a member that declares nothing."""
        rows = rows_of_topic(self.rows, subject.topic) if self.table.version else []
        programs = [each for each in rows if each.kind in (ReaderKind.PROGRAM, ReaderKind.WORKER)]
        return [each for each in programs if subject.concerns(each.group_key if each.is_worker else NO_GROUP)]

    def shares_lane(self, topic: str) -> bool:
        """Whether the lane of a topic serves a program and another reader."""
        return bool(self._shared_roots) and self.lane_prefixes.root_of(topic) in self._shared_roots

    def within(self, scope: Sequence[str]) -> tuple[ReaderRow, ...]:
        """Return the rows that a leaf with this scope holds."""
        return tuple(row for row in self.rows if any(filters_overlap(row.filter, each) for each in scope))


UNLISTED = MemberReaders()


class ReaderDirectory:
    """``on_change`` gets a member, and its listing before and after."""

    def __init__(self) -> None:
        self.on_change: Callable[[PeerId, MemberReaders, MemberReaders], None] = lambda _member, _old, _new: None
        self.members: dict[PeerId, MemberReaders] = {}
        self.capturing: dict[PeerId, None] = {}
        self.viewing: dict[PeerId, None] = {}
        self.size_bytes: int = 0
        self.version: int = 0
        """Grows with each change."""
        self._index: FilterIndex[PeerId] = FilterIndex()

    def get(self, member: PeerId) -> MemberReaders:
        """Return a member's listing."""
        return self.members.get(member, UNLISTED)

    def set(self, member: PeerId, new: MemberReaders) -> None:
        """Replace a member's listing. `UNLISTED` removes it."""
        assert not (new.is_gone and new.rows)
        old = self.get(member)
        if new == old:
            return
        if new == UNLISTED:
            del self.members[member]
        else:
            self.members[member] = new
        if new.captures:
            self.capturing[member] = None
        else:
            self.capturing.pop(member, None)
        if any(each.kind is ReaderKind.VIEWER for each in new.rows):
            self.viewing[member] = None
        else:
            self.viewing.pop(member, None)
        self._index.set(member, new.by_filter)
        self.size_bytes += new.table.size_bytes - old.table.size_bytes
        self.version += 1
        self.on_change(member, old, new)

    def of_topic(self, topic: str) -> dict[PeerId, list[ReaderRow]]:
        """Return the rows that read a topic, by member."""
        return {
            member: [row for name in names for row in self.members[member].by_filter[name]]
            for member, names in self._index.overlapping([topic]).items()
        }

    def within(self, scope: Sequence[str]) -> list[PeerId]:
        """Return the members that have a row in a leaf's scope."""
        return list(self._index.overlapping(scope))
