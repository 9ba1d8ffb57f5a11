"""The broker's changes on their way into a queue store.

All changes of one step go into one commit. A packet that promises something takes the current `ticket`, and is sent
when `stored` has reached it.

On a full disk, new messages wait in memory while all other changes are committed, so that readers can free space.
A sender's acknowledgement therefore waits for `kept`.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from dep2p.errors import StoreFullError
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import MessageRow, StoreBatch

LAST_PARTITION_KEY: Final = "last partition"
encode_record: Final = msgspec.msgpack.Encoder().encode


class BrokerJournal:
    """Collects the next batch for a group commit."""

    def __init__(self) -> None:
        self.ticket: int = 0
        """The number of the commit after which all urgent changes so far are on disk."""
        self.stored: int = 0
        self.kept: int = 0
        """The last commit that left no message waiting for space."""
        self.appended: int = 0
        """The number of messages so far."""
        self.omits_messages: bool = False
        """Whether the batch that is being taken lacks its messages. Its records must not claim their receipt."""
        self.is_full: bool = False
        """Whether messages wait for space."""
        self.on_change: Callable[[], None] = lambda: None
        """Asks for a commit."""
        self.held_acks: int = 0
        """The acknowledgements to publishers that wait for the next commit."""
        self.last_partition: int = 0
        self._taken = 0
        self._has_due_trims = False
        self._batch = StoreBatch()
        self._cuts: dict[int, Ranges] = {}
        self._records: dict[str, Callable[[], object] | None] = {}
        self._deferred: dict[str, Callable[[], object] | None] = {}
        self._failed: StoreBatch | None = None
        self._taken_records: dict[str, Callable[[], object] | None] = {}
        self._provisional: dict[str, Callable[[], object] | None] = {}
        """The records that were stored while messages waited. They are stored again with the messages."""
        self._is_retry_due = False

    def new_partition(self) -> int:
        """Return an id that the store has never seen."""
        self.last_partition += 1
        self.put(LAST_PARTITION_KEY, lambda: self.last_partition)
        return self.last_partition

    def put(self, key: str, record: Callable[[], object] | None, *, is_urgent: bool = True) -> None:
        """Store what ``record`` returns at the time of the commit; None removes the key.

        If it returns ``msgspec.UNSET``, the stored value stays.
        """
        self._records[key] = record
        self.on_change()
        if is_urgent:
            self.ticket = self._taken + 1

    def put_deferred(self, key: str, record: Callable[[], object] | None) -> None:
        """As `put`, but wait for the next commit as `trim` does. Use only one of the two for a key."""
        self._deferred[key] = record

    def append(self, row: MessageRow) -> None:
        """Store a message."""
        self._batch.appends.append(row)
        self.appended += 1
        self.on_change()
        self.ticket = self._taken + 1

    def hold_acks(self, count: int) -> None:
        """Count acknowledgements that have taken the current ticket."""
        if self.ticket > self._taken:
            self.held_acks += count
            self.on_change()

    def trim(self, partition: int, seq: int) -> None:
        """Remove the messages up to ``seq`` in the next commit. A commit of its own would delay the next publish."""
        self._batch.trims[partition] = seq

    def cut(self, partition: int, low: int, high: int) -> None:
        """As `trim`, for an inclusive range in the middle of a partition."""
        self._cuts.setdefault(partition, Ranges()).add_range(low, high)

    def _take_cuts(self, batch: StoreBatch) -> None:
        """While the disk is full they wait, because their messages may not be written yet."""
        for partition in batch.partitions_removed:
            self._cuts.pop(partition, None)
        for partition, ranges in self._cuts.items():
            ranges.drop_up_to(batch.trims.get(partition, 0))
        if not self.omits_messages:
            batch.gaps = {partition: list(ranges) for partition, ranges in self._cuts.items() if ranges}
            self._cuts = {}

    def commit_trims(self) -> None:
        """Ask for a commit if trims or deferred records are waiting for one, or messages for space."""
        awaits_commit = self._batch.trims or self._cuts or self._deferred
        if awaits_commit or self.is_full:
            self._is_retry_due = self.is_full
            self._has_due_trims = True
            self.on_change()

    def remove(self, partition: int) -> None:
        """Remove a partition with its messages, in the commit that removes its record."""
        self._batch.partitions_removed.append(partition)

    @property
    def has_changes(self) -> bool:
        """Whether there is something to commit."""
        has_new_writes = bool(self._records) or self.ticket > self._taken
        return has_new_writes or self._has_due_trims or self._failed is not None

    def take_changes(self, *, with_publishes: bool = True) -> StoreBatch:
        """Return the next batch. While the disk is full, it has messages only after `commit_trims`."""
        if self._failed is not None:
            return self._failed
        batch, self._batch = self._batch, StoreBatch()
        self._records |= self._deferred
        self._deferred.clear()
        self.omits_messages = self.is_full and not (with_publishes and self._is_retry_due)
        if self.omits_messages:
            gone, trims = set(batch.partitions_removed), batch.trims
            wanted = (row for row in batch.appends if row.partition not in gone)
            self._batch.appends, batch.appends = [row for row in wanted if row.seq > trims.get(row.partition, 0)], []
            self._provisional |= self._records
        elif self.is_full:
            self._records, self._provisional, self._is_retry_due = self._provisional | self._records, {}, False
        self._take_cuts(batch)
        self._taken_records = self._records
        batch.appends.sort(key=lambda row: row.partition)
        for key, get in self._records.items():
            if get is None:
                batch.definitions[key] = None
            elif (record := get()) is not msgspec.UNSET:
                batch.definitions[key] = encode_record(record)
        self._records, self._has_due_trims, self.held_acks = {}, False, 0
        self._taken += 1
        return batch

    def committed(self, _batch: StoreBatch, /) -> None:
        """Note that the batch is on disk."""
        self.stored, self._failed = self._taken, None
        if not self.omits_messages:
            self.kept, self.is_full = self._taken, False

    def failed(self, batch: StoreBatch, error: Exception, /, *, publishes: list[int] | None = None) -> None:
        """Keep the batch for the next try."""
        if not isinstance(error, StoreFullError):
            self._failed = batch
            return
        self._failed, self.is_full, self._has_due_trims = None, True, True
        self._records = self._taken_records | self._records
        self._batch.appends[:0] = batch.appends
        self._batch.partitions_removed[:0] = batch.partitions_removed
        self._batch.trims = batch.trims | self._batch.trims
        for partition, ranges in batch.gaps.items():
            for low, high in ranges:
                self.cut(partition, low, high)

    def uncertain(self, _batch: StoreBatch, _error: Exception, /) -> None:
        """Do nothing: clients keep waiting for their acknowledgements."""

    def refuse(self, error: Exception) -> None:
        """Do nothing, as `uncertain`."""
