"""Which of the messages that wait in the log a newly learnt reader gets. Pure.

Each rule's ``copy`` returns the record for a member, or None if it needs none. Invariant: no program or session gets a
message by two copies. A member that has one gets another only for a capture, which drops repeats.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, msgpack, structs

from dep2p.base.topic_patterns import matches
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, rows_of_topic
from dep2p.protocols.delivery.records import NO_GROUP, CopyPurpose, TopicRecord
from dep2p.types import PeerId

PLAN_NOTE: Final = "backfill "
_BLOCK_BITS: Final = 1_024


class WaitingRecord(Struct, frozen=True):
    """A message in the log."""

    record: TopicRecord
    accepted_s: float
    """On the `AgeClock`."""
    patience_s: float
    """It was addressed to the subscribers that had been away for less than this."""
    captured_by: bytes
    """The marks of the members that were known to capture it when it was accepted."""

    def is_due_at_capture(self, mark: bytes) -> bool:
        """Whether this copy is in a member's lane for the sake of a capture."""
        if self.record.group or self.record.purpose is CopyPurpose.NO_CAPTURES:
            return False
        return mark in self.captured_by or self.record.purpose is not CopyPurpose.READERS


class RowSelection(Struct, array_like=True, frozen=True):
    """The rows of a member that one of its lanes serves."""

    rows: tuple[ReaderRow, ...]
    elsewhere: tuple[ReaderRow, ...] = ()
    """A topic that these read too goes to another lane."""

    def of(self, topic: str) -> list[ReaderRow]:
        """Return the rows for which the lane gets a topic."""
        return [] if rows_of_topic(self.elsewhere, topic) else rows_of_topic(self.rows, topic)


class LateReaders(Struct, frozen=True, tag="readers"):
    """For what the node accepted while it was out of touch."""

    selection: RowSelection
    served: tuple[ReaderRow, ...]
    """The member's rows that were addressed, or had an earlier rule."""
    away_since_s: float | None
    """When those went down."""

    def had_lapsed(self, waiting: WaitingRecord) -> bool:
        """Whether the member had been away for too long to be sent a message."""
        return self.away_since_s is not None and waiting.accepted_s - self.away_since_s >= waiting.patience_s

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        record = waiting.record
        rows, served = self.selection.of(record.topic), rows_of_topic(self.served, record.topic)
        if not rows or record.served is not None:
            return None
        was_for_capture = mark in waiting.captured_by or _has_capture(served)
        was_for_subscriber = bool(served) and not self.had_lapsed(waiting)
        if was_for_capture or was_for_subscriber:
            return _for_captures(record) if _has_capture([each for each in rows if each not in served]) else None
        if any(each.kind is ReaderKind.UNDECLARED for each in rows):  # it may be a worker
            record = structs.replace(record, group=None)
        return _for_rows(record, rows)


class LateGroup(Struct, frozen=True, tag="group"):
    """The same for the first worker that is learnt of a group."""

    row: ReaderRow
    is_for_named: bool = False
    """Whether it selects the messages of `UnnamedReaders`, instead of the others."""

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        record = waiting.record
        is_selected = (record.served is not None) == self.is_for_named and matches(self.row.filter, record.topic)
        if is_selected and not self._has_job(record, member):
            return structs.replace(record, group=self.row.group_key)
        return None

    def _has_job(self, record: TopicRecord, member: PeerId) -> bool:
        if self.is_for_named and record.group is None:  # its workers take the readers' copy
            return True
        if record.served_groups is not None:
            return self.row.group_key in record.served_groups
        is_left_to_broker = record.is_from_client and self.row.kind is ReaderKind.SHARE
        return is_left_to_broker or member in (record.served or ())


class UnnamedReaders(Struct, frozen=True, tag="unnamed"):
    """The same for the messages that name the members which have them."""

    selection: RowSelection

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        record = waiting.record
        rows = [each for each in self.selection.of(record.topic) if record.group is None or not each.is_worker]
        if rows and record.served is not None and member not in record.served:
            return _for_rows(record, rows)
        return None


class LateCaptures(Struct, frozen=True, tag="captures"):
    """For what is due at another capture."""

    selection: RowSelection
    other_mark: bytes
    before_s: float
    """Later messages come by `LateReaders`."""

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        if not (waiting.is_due_at_capture(self.other_mark) and self.selection.of(waiting.record.topic)):
            return None
        if waiting.accepted_s >= self.before_s:
            return None
        return _for_captures(waiting.record)


class InheritingReaders(Struct, frozen=True, tag="inheriting"):
    """For what waits for the programs and sessions of the member that a successor has replaced."""

    selection: RowSelection
    awaiting: tuple[ReaderRow, ...]
    """The rows of the replaced member."""
    served: tuple[ReaderRow, ...]
    """The successor's rows that had an earlier rule."""
    before_seqno: bytes | None
    """From this one on, messages come by `LateReaders`."""

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        record, topic = waiting.record, waiting.record.topic
        was_awaited = record.purpose is not CopyPurpose.ONLY_CAPTURES and rows_of_topic(self.awaiting, topic)
        comes_otherwise = self.before_seqno is not None and record.seqno >= self.before_seqno
        is_newly_read = self.selection.of(topic) and not rows_of_topic(self.served, topic)
        if not was_awaited or comes_otherwise or not is_newly_read:
            return None
        return structs.replace(record, purpose=CopyPurpose.NO_CAPTURES, group=NO_GROUP)


class MisplacedPublishes(Struct, frozen=True, tag="misplaced"):
    """For the publishes that release 0.5.0 left among reliable sends, unless a hub may hold them by those numbers."""

    def copy(self, waiting: WaitingRecord, member: PeerId, mark: bytes) -> TopicRecord | None:
        return None if waiting.record.run else waiting.record


CopyRule = LateReaders | LateGroup | UnnamedReaders | LateCaptures | InheritingReaders | MisplacedPublishes


def _has_capture(rows: list[ReaderRow]) -> bool:
    return any(each.is_capture for each in rows)


def _for_rows(record: TopicRecord, rows: list[ReaderRow]) -> TopicRecord:
    return structs.replace(record, purpose=CopyPurpose.ALSO_CAPTURES) if _has_capture(rows) else record


def _for_captures(record: TopicRecord) -> TopicRecord:
    return structs.replace(record, purpose=CopyPurpose.ONLY_CAPTURES)


class SeqnoSet:
    """Seqnos of one author. They lie close together, so each takes about a bit.

    >>> seen = SeqnoSet()
    >>> seen.add(b"\\x07")
    >>> b"\\x07" in seen, b"\\x08" in seen
    (True, False)
    """

    def __init__(self) -> None:
        self._blocks: dict[int, int] = {}

    def add(self, seqno: bytes) -> None:
        """Add one."""
        block, bit = divmod(int.from_bytes(seqno), _BLOCK_BITS)
        self._blocks[block] = self._blocks.get(block, 0) | 1 << bit

    def __contains__(self, seqno: bytes) -> bool:
        block, bit = divmod(int.from_bytes(seqno), _BLOCK_BITS)
        return bool(self._blocks.get(block, 0) >> bit & 1)


class BackfillPlan(Struct, frozen=True):
    """What is left of copying between two lanes, each given by its key, its next number and the end of its numbers."""

    source: str
    source_next: int
    source_end: int
    target: str
    target_next: int
    target_end: int
    rule: CopyRule

    @property
    def name(self) -> str:
        """It stays the same while the plan advances."""
        return f"{self.target} {self.target_end}"


def stored_plans(notes: Mapping[str, bytes]) -> list[BackfillPlan]:
    """Return the plans among the notes of a log."""
    return [msgpack.decode(value, type=BackfillPlan) for key, value in notes.items() if key.startswith(PLAN_NOTE)]
