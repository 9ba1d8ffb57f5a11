"""The embedded queue store: one SQLite file, WAL, one connection in one worker thread.

Why one connection: docs/design/queue-stores.md.

A `SqliteStore` is in one of these states:

- *Closed* (`_db` is None): a read or a commit raises StoreError.
- *Open*: it has locked the file. During `copy_to`, other calls run between the steps of the copy.
- *Reading* (`_is_backup`): `reading` has opened a backup, for reads only.

A file with damaged pages is *salvaged*: what can be read is copied to a new file, which takes its place and is opened.
``on_loss`` is told of what is lost.

Invariants:

- A batch is one transaction, except for its removals on a full disk. `_last`, `_trimmed` and `_trims` mirror the
  file, and take a batch's numbers only after its commit, so a failed batch can be tried again.
- A trimmed message is gone for readers at once, but its row may stay in the file (`_trims`) until `tidy` removes it.
- A capture's latest appends may be missing from the stored counts (`_uncounted`). `open` finds and counts them.
- With ``sync="interval"``, `_is_unsynced` says that a commit awaits its fsync, which a later commit or `tidy` makes.
"""

import contextlib
import logging
import sqlite3
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, islice
from operator import attrgetter, methodcaller
from pathlib import Path
from typing import Any, Final, Literal

from dep2p.base.files.checksums import row_sum
from dep2p.base.seams import time
from dep2p.base.system.files import sync_file
from dep2p.control.losses import DataLoss
from dep2p.errors import StoreError, StoreFullError
from dep2p.protocols.queues.range_set import as_ranges, joined
from dep2p.protocols.queues.records import (
    Cursor,
    CursorChange,
    DeadLetterRow,
    MessageRow,
    PartitionRecord,
    StateRow,
    StoreBatch,
    StoreStatistics,
)
from dep2p.storage.damage import DEAD, QUEUED, DamageReport, expendable_of_queues
from dep2p.storage.losses import OnLoss, ignore_loss, log_loss
from dep2p.storage.queue_store import DAMAGED_META, GAPS_CHANNEL, no_wait
from dep2p.storage.sequence_check import check_numbers
from dep2p.storage.sqlite.block_rows import BlockRows, sum_in_blocks
from dep2p.storage.sqlite.deletion import DeletionWatch
from dep2p.storage.sqlite.file import PAGE_BYTES, damaged, explain, open_backup, open_file
from dep2p.storage.sqlite.history import BlockHistory
from dep2p.storage.sqlite.integrity import copy_in_steps, malformed
from dep2p.storage.sqlite.removal import RowRemoval
from dep2p.storage.sqlite.reserve import RESERVE_BYTES, Reserve
from dep2p.storage.sqlite.salvage import FileSalvage, check_table, is_of_damage
from dep2p.storage.sqlite.schema import add_history, has_history
from dep2p.storage.sqlite.segments import (
    INSERT,
    NUMBERS_OF,
    ROWS,
    SEQ_BITS,
    SEQ_MASK,
    Bodies,
    Segment,
    first_id,
    is_block,
    last_of,
    lost_rows,
    segment_id,
    segment_ids,
    size_up_to,
    span,
)
from dep2p.storage.sqlite.small_steps import early_deletions, growing_gaps
from dep2p.storage.sqlite.sound_rows import MissingRows, RowWalk
from dep2p.storage.sqlite.tally import Tally
from dep2p.storage.sqlite.uncounted import COMMITS_MAX, Uncounted, find_uncounted
from dep2p.storage.sqlite.wal import log_of

Sync = Literal["always", "interval", "never"]
"""When a commit is on disk: before it returns; at most ``SYNC_INTERVAL_S`` later; or when the system decides."""

logger: logging.Logger = logging.getLogger("dep2p.storage")

SYNC_INTERVAL_S: Final = 1.0
_READ_ON_ITEMS: Final = 4
"""`get` skips up to this many messages rather than starting a new query."""
_TRIM_ROWS: Final = 4_000
"""Messages removed from the log in one commit; more of them go with later ones, so that no commit stalls."""
_TRIM_ROWS_IDLE: Final = 1_000
"""The same between commits, when a reader may come at any moment."""
_FORGET_DONE: Final = "delete from done where channel = ? and partition = ? and low <= ?"
_LAST_MARK: Final = (
    "select max(coalesce((select max(low) from done where channel = ? and partition = ?), 0), "
    "coalesce((select max(seq) from states where channel = ? and partition = ?), 0))"
)
_SPACE_S: Final = 5.0
"""The delay between a trim and the check of the file's free space."""
_FREE_PAGES_MIN: Final = 2_048
_FREE_PAGES_STEP: Final = 128
"""Free pages that stay in the file: 16 MiB, or a quarter of it. The rest goes back to the system, 1 MiB at a time."""


class SqliteStore:
    """A queue store in a file. ``compress_bytes_min``: bodies from this size on are compressed; 0: none.
    ``reserve_bytes``: see `Reserve`."""

    is_durable = True
    _reserve: Reserve
    _tally: Tally
    _deletion: DeletionWatch
    """These are set by `open`."""

    def __init__(
        self,
        path: Path,
        *,
        sync: Sync = "always",
        compress_bytes_min: int = 4_096,
        reserve_bytes: int = RESERVE_BYTES,
        on_loss: OnLoss = log_loss,
        on_repaired: OnLoss = ignore_loss,
    ) -> None:
        self._reserve_bytes = reserve_bytes
        self.path = path
        self._db: sqlite3.Connection | None = None
        self._bodies = Bodies(compress_bytes_min)
        self._blocks = BlockRows(self._bodies)
        self.history: BlockHistory = BlockHistory(self)
        self._uncounted: dict[int, Uncounted] = {}
        self._last: dict[int, int] = {}
        """The highest number ever assigned, by partition."""
        self._trimmed: dict[int, int] = {}
        """The last number that has left the log, by partition."""
        self._trims: dict[int, int] = {}
        """The same for partitions with such messages still in the file."""
        self.location: str = str(path)
        self._marked: dict[tuple[int, int], int] = {}
        """By channel and partition, a number above which it has no ranges and states; 0: it has none, as most."""
        self._channels: dict[int, dict[int, None]] | None = None
        """The channels with a cursor, by partition; None until a partition is loaded. The table has no such index."""
        self.sync: Sync = sync
        self._is_unsynced = False
        self._synced_s = 0.0
        self._space_s: float | None = None
        """When to check the free space next."""
        self._commits = self._fsyncs = self._rows = 0
        self.on_wait = no_wait
        self._on_loss = on_loss
        self._on_repaired = on_repaired
        self.contents: str = QUEUED
        """The messages, as the report of a loss calls them."""
        self.expendable: Callable[[str], str] = expendable_of_queues
        """Returns what is lost with a damaged definition, or "" if the store cannot be used without it."""
        self.start: tuple[int, int] | None = None
        """See `Tally.start`."""
        self._is_backup = False
        self._damage = DamageReport(str(self.path), on_loss)
        self._salvage = FileSalvage(path, on_loss)
        self._is_being_copied = False
        self._removal = RowRemoval(self.history.is_watched)

    # Life

    def open(self) -> None:
        """Create or migrate the file, lock it, check it. Raises StoreError, StoreLockedError."""
        try:
            self._open()
        except StoreError as error:
            if not (is_of_damage(error) and self._salvage.copy_closed()):
                raise
            self._open_salvaged()
        self._salvage.remove_leftover()

    def _open(self) -> None:
        self._tally = Tally(self.path, self.contents)
        self._db = open_file(self.path, is_synced=self.sync == "always")
        try:
            self._know_partitions(self._db)
            if loss := self._tally.loss(self._db):
                self._on_loss(loss)
            self._reserve = Reserve(self.path, self._db, self._reserve_bytes, lambda error: explain(self.path, error))
        except BaseException as error:
            self._db.close()
            self._db = None
            if isinstance(error, sqlite3.Error):
                raise explain(self.path, error) from error
            raise
        if self._uncounted:
            with contextlib.suppress(StoreError):  # then the first commit counts them
                self._step_with_room(lambda _db: None, may_spend=True)
        self._tally.begin(self._db)
        self.start, self._is_backup = self._tally.start, False
        self._deletion = DeletionWatch(self.path, self.contents, self._on_loss)

    @contextlib.contextmanager
    def reading(self) -> Generator[None]:
        """Open a backup for reads only, in place of `open`. Raises StoreError."""
        db = self._db = open_backup(self.path)
        self._is_backup = True
        try:
            self._know_partitions(db)
            yield
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        finally:
            self._db = None
            db.close()

    def copy_to(self, target: Path, pause: Callable[[], None]) -> None:
        """Copy the store into an empty file; other calls may run during each ``pause``. Raises StoreError."""
        self._is_being_copied = True
        try:
            copy_in_steps(self._open_db, target, pause)
        finally:
            self._is_being_copied = False

    def _know_partitions(self, db: sqlite3.Connection) -> None:
        for partition, last_seq, trimmed, total in db.execute(
            "select partition, last_seq, trimmed, sum from partitions"
        ):
            self._check_sum(total, (partition, last_seq, trimmed))
            self._last[partition], self._trimmed[partition] = last_seq, trimmed
        self._blocks.forget()
        self._uncounted = find_uncounted(db)
        self._last.update({partition: each.last_seq for partition, each in self._uncounted.items()})
        for partition, trimmed in self._trimmed.items():
            # Resume a trim that the end of an earlier run interrupted.
            oldest = db.execute(NUMBERS_OF, (*segment_ids(partition, 0, trimmed), 1)).fetchone()
            if trimmed == SEQ_MASK or (oldest is not None and last_of(oldest) <= trimmed):
                self._trims[partition] = trimmed
        self._space_s = time.monotonic() + _SPACE_S

    def close(self) -> None:
        """Fold the log into the file, and close it. Idempotent."""
        db, self._db, self._channels = self._db, None, None
        if db is not None:
            self._tally.end(db)
            self._reserve.close()
            self._deletion.close()

    # Damaged pages

    def past_damage[T](self, call: Callable[[], T]) -> T:
        """Make a call, and make it again if it fails at damaged pages that can be left behind. Raises StoreError."""
        while True:
            passed = self._removal.undeletable
            try:
                return call()
            except StoreError as error:
                if is_of_damage(error) and self._can_salvage():
                    break
                if self._removal.undeletable == passed:
                    raise
        if self._salvage.copy(self._open_db, self._last):
            self.close()
            self._open_salvaged()
        return call()

    def salvage_if_damaged(self, table: str) -> None:
        """Check the pages of an index that has failed. Their damage loses nothing, but would spoil every backup."""

        def check() -> None:
            with self.reading_rows() as db:
                if has_history(db):
                    check_table(db, table)

        with contextlib.suppress(StoreError):  # without room, the history goes on as it is
            self.past_damage(check)

    def _can_salvage(self) -> bool:
        return not (self._is_backup or self._is_being_copied) and self._salvage.is_possible(self._open_db)

    def _open_salvaged(self) -> None:
        try:
            self._salvage.replace()
        finally:
            self._removal.undeletable = {}
            self._open()
        for row in self._salvage.lost:
            self._scan(row.id >> SEQ_BITS, row.id & SEQ_MASK, row.items, 0)  # this reports them

    # Reading

    def _check_sum(self, total: object, numbers: tuple[object, ...], *blobs: object) -> None:
        if total != row_sum(numbers, *blobs):
            raise damaged(self.path, f"the record with the numbers {', '.join(map(str, numbers))[:80]} is damaged")

    def withdraw_loss(self, rows: Sequence[MessageRow]) -> None:
        """Tell ``on_repaired`` of reported messages that are whole again."""
        self._on_repaired(self._damage.forget(self.contents, [(row.partition, row.seq) for row in rows]))

    def _report_damaged_messages(self) -> None:
        found, self._bodies.damaged = self._bodies.damaged, []
        self._damage.add(self.contents, found)
        partition = found[0][0]  # a read is of one partition
        if (watched := self.history.damaged.get(partition)) is not None:
            watched.extend(as_ranges(sorted([seq for _, seq in found])))

    @contextlib.contextmanager
    def reading_rows(self) -> Generator[sqlite3.Connection]:
        """Yield the connection for a read, and report the damaged messages that it meets. Raises StoreError."""
        try:
            yield self._open_db
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        finally:
            if self._bodies.damaged:
                self._report_damaged_messages()

    @property
    def _open_db(self) -> sqlite3.Connection:
        if self._db is None:
            raise StoreError(f"the queues' file {self.path} is closed")
        return self._db

    def load(self) -> dict[str, bytes]:
        """Return all definitions. A damaged one that is `expendable` is reported and removed."""
        found: dict[str, bytes] = {}
        lost: Counter[str] = Counter()
        query = "select cast(key as blob), cast(value as blob), sum from definitions order by key"
        try:
            for stored_key, value, total in self._open_db.execute(query).fetchall():
                key = bytes(stored_key or b"").decode(errors="replace")
                if total == row_sum((), key, value):
                    found[key] = value
                elif not self._is_backup and (what := self.expendable(key)):
                    lost[what] += 1
                else:
                    raise damaged(self.path, f"the record {key[:80]!r} fails its checksum")
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        for what, count in lost.items():
            self._on_loss(DataLoss(place=self.location, what=what, cause="their checksums are wrong", count=count))
        if lost:
            with contextlib.suppress(StoreFullError):  # then the next start skips them again
                self._step_with_room(lambda db: self._redefine(db, found), may_spend=False)
        return found

    def _redefine(self, db: sqlite3.Connection, definitions: dict[str, bytes]) -> None:
        """Rebuild the table, since a damaged key may be out of order, where no statement finds it."""
        db.execute("delete from definitions")
        self._define(db, {**definitions})

    @property
    def partitions(self) -> list[int]:
        """The ids of all partitions that have had a message, and are still in the file."""
        return list(self._last)

    def load_partition(self, partition: int) -> PartitionRecord:
        """All of a partition but its messages."""
        return self.past_damage(partial(self._load_partition, partition))

    def _load_partition(self, partition: int) -> PartitionRecord:
        db = self._open_db
        if self._trims.get(partition) == SEQ_MASK:  # the partition was removed, though some of it is still in the file
            return PartitionRecord()
        try:
            row = db.execute("select items, bytes from partitions where partition = ?", (partition,)).fetchone()
            record = PartitionRecord(self._last.get(partition, 0), self._trimmed.get(partition, 0), *(row or ()))
            uncounted = self._uncounted.get(partition, Uncounted())
            record.gaps = joined(self._done(db, GAPS_CHANNEL, partition))
            removed = [self._sum(db, partition, record.trimmed)]  # these are still in the file
            removed += [sum_in_blocks(db, partition, *gap) for gap in record.gaps] if has_history(db) else []
            record.messages = max(0, record.messages + uncounted.items - sum([count for count, _ in removed]))
            record.bytes = max(0, record.bytes + uncounted.body_bytes - sum([size for _, size in removed]))
            for channel, ack_floor, delivered_up_to, total in self._cursors(db, partition):
                self._check_sum(total, (channel, partition, ack_floor, delivered_up_to))
                record.cursors[channel] = Cursor(ack_floor, delivered_up_to)
                record.done[channel] = joined(self._done(db, channel, partition))
                record.states[channel] = self._states(db, channel, partition)
                last = db.execute("select id from last_dead where channel = ?", (channel,)).fetchone()
                record.last_dead_id[channel] = 0 if last is None else int(last[0])
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        return record

    def _cursors(self, db: sqlite3.Connection, partition: int) -> list[tuple[int, int, int, object]]:
        if self._channels is None:
            channels: dict[int, dict[int, None]] = {}
            for of, channel in db.execute("select partition, channel from cursors"):
                channels.setdefault(of, {})[channel] = None
            self._channels = channels
        query = "select channel, floor, handed_out, sum from cursors where channel = ? and partition = ?"
        known = self._channels.get(partition, {})
        rows = [row for channel in known for row in db.execute(query, (channel, partition))]
        if len(rows) != len(known):
            raise damaged(self.path, f"a cursor of partition {partition} is stored under the wrong key")
        return rows

    def _done(self, db: sqlite3.Connection, channel: int, partition: int) -> Iterable[tuple[int, int]]:
        for low, high, total in db.execute(
            "select low, high, sum from done where channel = ? and partition = ? order by low", (channel, partition)
        ):
            self._check_sum(total, (channel, partition, low, high))
            yield low, high

    def _states(self, db: sqlite3.Connection, channel: int, partition: int) -> list[StateRow]:
        found: list[StateRow] = []
        for *row, total in db.execute(
            "select channel, partition, seq, attempts, due_us, history, sum from states "
            "where channel = ? and partition = ? order by seq",
            (channel, partition),
        ):
            self._check_sum(total, tuple(row[:5]), row[5])
            found.append(StateRow(*row))
        return found

    def scan(self, partition: int, from_seq: int, *, items_max: int, bytes_max: int) -> list[MessageRow]:
        """Messages from ``from_seq`` on."""
        return self.past_damage(partial(self._scan, partition, from_seq, items_max, bytes_max))

    def _scan(self, partition: int, from_seq: int, items_max: int, bytes_max: int) -> list[MessageRow]:
        from_seq = max(from_seq, self._trimmed.get(partition, 0) + 1)
        found: list[MessageRow] = []
        size = 0
        with self.reading_rows() as db:
            for row in islice(self.messages(db, partition, from_seq), max(1, items_max)):
                size += len(row.body)
                if found and size > bytes_max:
                    break
                found.append(row)
        return found

    def messages(
        self, db: sqlite3.Connection, partition: int, from_seq: int, to_seq: int = SEQ_MASK
    ) -> Iterator[MessageRow]:
        """Return the messages from a number on, of the rows that begin up to another. Raises ``sqlite3.Error``."""
        rows: Iterator[Sequence[Any]]
        if self.history.is_watched(partition):
            rows = self._rows_of_history(db, partition, from_seq, min(to_seq, self._last.get(partition, 0)))
        else:
            ids = first_id(db, partition, from_seq), segment_id(partition, to_seq)
            rows = db.execute(ROWS, ids)
        return chain.from_iterable(self._unpack(db, partition, row, from_seq) for row in rows)

    def _rows_of_history(self, db: sqlite3.Connection, partition: int, low: int, high: int) -> Iterator[Sequence[Any]]:
        for row in RowWalk(db, partition).rows(low, high):
            if not isinstance(row, MissingRows):
                yield row
            elif self._can_salvage():
                raise malformed(f"{len(row.seqs)} messages of partition {partition} are missing")
            else:
                yield from lost_rows(partition, row.seqs)

    def _unpack(
        self, db: sqlite3.Connection, partition: int, row: Sequence[Any], from_seq: int
    ) -> Iterator[MessageRow]:
        if is_block(row):
            return self._blocks.unpack(db, row, from_seq)
        if row[4] is None:  # its numbers are damaged
            row = db.execute("select * from segments where id = ?", (row[0],)).fetchone() or row
        return self._bodies.unpack(row, from_seq, self._end_of(db, partition, row))

    def _end_of(self, db: sqlite3.Connection, partition: int, row: Sequence[object]) -> int:
        """Return the number after the last one that a damaged row may hold."""
        if span(*row[:4]) is not None:
            return SEQ_MASK
        following = db.execute(
            "select min(id) from segments where id > ? and id <= ?", (row[0], segment_id(partition, SEQ_MASK))
        ).fetchone()[0]
        return self._last.get(partition, 0) + 1 if following is None else int(following) & SEQ_MASK

    def get(self, partition: int, seqs: list[int]) -> list[MessageRow]:
        """These messages."""
        return self.past_damage(partial(self._get, partition, seqs))

    def _get(self, partition: int, seqs: list[int]) -> list[MessageRow]:
        trimmed = self._trimmed.get(partition, 0)
        found: list[MessageRow] = []
        rows: Iterator[MessageRow] = iter(())
        row: MessageRow | None = None
        with self.reading_rows() as db:
            for seq in sorted(each for each in seqs if each > trimmed):
                if row is None or seq > row.seq + _READ_ON_ITEMS:
                    rows = self.messages(db, partition, seq)
                    row = next(rows, None)
                while row is not None and row.seq < seq:
                    row = next(rows, None)
                if row is not None and row.seq == seq:
                    found.append(row)
        return found

    def scan_dead_letters(self, channel: int, after_id: int, *, items_max: int) -> list[DeadLetterRow]:
        """Dead letters behind an id."""
        found: list[DeadLetterRow] = []
        try:
            for *row, total in self._open_db.execute(
                "select channel, id, partition, seq, died_us, attempts, meta, body, history, sum from dead "
                "where channel = ? and id > ? order by id limit ?",
                (channel, after_id, items_max),
            ):
                letter = DeadLetterRow(*row)
                if total != row_sum(letter[:6], *letter[6:]):
                    letter = letter._replace(meta=DAMAGED_META, body=b"", history=b"")
                found.append(letter)
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        self._damage.add(DEAD, [(channel, each.id) for each in found if each.meta == DAMAGED_META])
        return found

    def count_dead_letters(self, channel: int) -> int:
        """How many dead letters there are."""
        try:
            row = self._open_db.execute("select count(*) from dead where channel = ?", (channel,)).fetchone()
        except sqlite3.Error as error:
            raise explain(self.path, error) from error
        return int(row[0])

    def _sum(self, db: sqlite3.Connection, partition: int, up_to: int) -> tuple[int, int]:
        """Count the messages of the file up to a number, and the bytes of their bodies."""
        count = size = 0
        for row in db.execute(NUMBERS_OF, (*segment_ids(partition, 0, up_to), -1)).fetchall():
            items, of = span(*row) or (0, 0)
            if last_of(row) > up_to and is_block(row):
                items, of = sum_in_blocks(db, partition, row[0] & SEQ_MASK, up_to)
            elif last_of(row) > up_to:  # the last one
                items, of = size_up_to(db.execute("select * from segments where id = ?", (row[0],)).fetchone(), up_to)
            count += items
            size += of
        return count, size

    # Writing

    def check(self, batch: StoreBatch) -> None:
        """Raises what `commit` would raise."""
        last = check_numbers(batch.appends, self._last)
        segments = self._pack(batch)
        self._step(lambda db: self._write(db, batch, segments, last), keep=False)

    def commit(self, batch: StoreBatch) -> None:
        """Write the batch in one transaction. On a full disk, its removals take as many as they need."""
        try:
            self.past_damage(partial(self._commit, batch))
        except StoreFullError:
            if _has_messages(batch):
                raise
            self._commit_in_steps(batch)

    def _commit_in_steps(self, batch: StoreBatch) -> None:
        with self.reading_rows() as db:
            for statement, keys in early_deletions(db, batch):
                self._step_with_room(methodcaller("executemany", statement, keys), may_spend=True)
        self._commit(replace(batch, gaps={}))
        # Gaps come last, so that no cursor needs their messages. What stays of them goes with a later trim.
        with contextlib.suppress(StoreError), self.reading_rows() as db:
            for each in growing_gaps(db, batch):
                self._commit(each)

    def _commit(self, batch: StoreBatch) -> None:
        last = check_numbers(batch.appends, self._last)
        has_messages = _has_messages(batch)
        self._deletion.check(has_messages=bool(batch.appends))
        if has_messages:
            self._reserve.fill()
        segments, trims = self._pack(batch), self._trims
        if self._may_stay_uncounted(batch, segments):
            self._append_uncounted(segments[0])
        else:
            trims = self._step_with_room(lambda db: self._write(db, batch, segments, last), may_spend=not has_messages)
        self.history.note_appended(segments)
        if _is_counted(batch):
            self._tally.committed()
        self._last.update(last)
        for partition, up_to in batch.trims.items():
            self._trimmed[partition] = max(self._trimmed.get(partition, 0), up_to)
            self._last[partition] = max(self._last.get(partition, 0), up_to)
        for partition in batch.partitions_removed:
            self._last[partition] = self._trimmed[partition] = self._trims[partition] = SEQ_MASK
        self._set_trims(trims)
        for key, change in batch.cursors.items():
            if self._channels is not None:
                self._channels.setdefault(key[1], {})[key[0]] = None
            if self._marked[key] <= change.cursor.ack_floor:
                self._marked[key] = 0
        if batch.channels_removed or batch.partitions_removed:
            self._marked.clear()
            self._channels = None
        if batch.trims or batch.gaps or batch.partitions_removed or batch.channels_removed:
            self._space_s = time.monotonic() + _SPACE_S
        self._commits += 1
        self._rows += len(batch.appends)
        if self.sync == "always":
            self._fsyncs += 1
        elif self.sync == "interval":
            self._is_unsynced = True
            if time.monotonic() - self._synced_s >= SYNC_INTERVAL_S:
                try:
                    self._fsync()
                except StoreError as error:  # the batch is written, and `tidy` tries again
                    logger.error("%s", error)

    def _may_stay_uncounted(self, batch: StoreBatch, segments: list[Segment]) -> bool:
        if len(segments) != 1 or self._trims or not batch.has_only_appends:
            return False
        first = batch.appends[0]
        is_capture, follows = self.history.is_watched(first.partition), self._last.get(first.partition) == first.seq - 1
        return is_capture and follows and self._uncounted.get(first.partition, Uncounted()).commits < COMMITS_MAX

    def _append_uncounted(self, segment: Segment) -> None:
        def write(db: sqlite3.Connection) -> None:
            if not self._uncounted:
                add_history(db)
            db.execute(INSERT, segment)

        self._tally.expect(segment.items)
        self._reserve.with_room(lambda: self._step(write, keep=True), may_spend=False)
        partition, last_seq = segment.id >> SEQ_BITS, (segment.id & SEQ_MASK) + segment.items - 1
        before = self._uncounted.get(partition, Uncounted())
        self._uncounted[partition] = before.plus(last_seq, segment.items, segment.body_bytes)

    def rewrite(self, partition: int, write: Callable[[sqlite3.Connection], None]) -> None:
        """Commit a change of how a partition is stored, unless it has been removed. Raises StoreError."""
        if self._last.get(partition, SEQ_MASK) != SEQ_MASK:
            self._step_with_room(write, may_spend=False)
            self._space_s = self._space_s or time.monotonic() + _SPACE_S

    def _set_trims(self, trims: dict[int, int]) -> None:
        before, self._trims = self._trims, trims
        for partition, up_to in before.items():
            if up_to == SEQ_MASK and partition not in trims:  # the partition was removed, and is gone now
                del self._last[partition], self._trimmed[partition]

    # Deferrable work

    def tidy_in_s(self) -> float | None:
        """Return when `tidy` has work to do."""
        if self._trims:
            return 0.0
        times = [self._synced_s + SYNC_INTERVAL_S] if self._is_unsynced else []
        if self._space_s is not None:
            times.append(self._space_s)
        return max(0.0, min(times) - time.monotonic()) if times else None

    def tidy(self) -> None:
        """Do one of these: remove some trimmed messages; fsync; give some free space back."""
        self.past_damage(self._tidy)

    def _tidy(self) -> None:
        now_s = time.monotonic()
        if self._trims:
            self._set_trims(
                self._step_with_room(lambda db: self._trim(db, self._trims, _TRIM_ROWS_IDLE), may_spend=True)
            )
            self._space_s = now_s + _SPACE_S
        elif self._is_unsynced and now_s >= self._synced_s + SYNC_INTERVAL_S:
            self._fsync()
        elif self._space_s is not None and now_s >= self._space_s:
            self._space_s = now_s if self._release(self._open_db) else None

    def _release(self, db: sqlite3.Connection) -> bool:
        """Give free space back. Returns whether there is more."""
        try:
            free = int(db.execute("pragma freelist_count").fetchone()[0])
            pages = int(db.execute("pragma page_count").fetchone()[0])
            if free <= max(_FREE_PAGES_MIN, pages // 4):
                return False
            self._reserve.uncover()
            db.execute("pragma wal_checkpoint").fetchall()  # the moved pages need the whole log on a full disk
            db.executescript(f"pragma incremental_vacuum({_FREE_PAGES_STEP})")
            # A file that was made without auto-vacuum has nothing to give.
            return int(db.execute("pragma freelist_count").fetchone()[0]) < free
        except sqlite3.Error as error:
            raise explain(self.path, error) from error

    def _step_with_room[T](self, write: Callable[[sqlite3.Connection], T], *, may_spend: bool) -> T:
        def count_and_write(db: sqlite3.Connection) -> T:
            for partition, each in self._uncounted.items():
                self._number(db, partition, each.last_seq, self._trimmed.get(partition, 0), each.items, each.body_bytes)
                self._tally.catch_up(db)
            return write(db)

        result = self._reserve.with_room(lambda: self._step(count_and_write, keep=True), may_spend=may_spend)
        self._uncounted = {}
        return result

    def _step[T](self, write: Callable[[sqlite3.Connection], T], *, keep: bool) -> T:
        db = self._open_db
        try:
            db.execute("begin immediate")
            try:
                result = write(db)
                if keep:
                    self._reserve.cover()
                    self.on_wait()
                db.execute("commit" if keep else "rollback")
            except BaseException:
                self._reserve.uncover()
                with contextlib.suppress(sqlite3.Error):
                    db.execute("rollback")
                raise
        except (sqlite3.Error, OSError) as error:
            raise explain(self.path, error, is_commit=keep) from error
        return result

    def _fsync(self) -> None:
        try:
            with contextlib.suppress(FileNotFoundError):
                sync_file(log_of(self.path))
                self._fsyncs += 1
        except OSError as error:
            raise StoreError(
                f"the queues' file {self.path}: {error}. Check the disk; the operation will be retried"
            ) from error
        self._is_unsynced = False
        self._synced_s = time.monotonic()

    def _write(
        self, db: sqlite3.Connection, batch: StoreBatch, segments: list[Segment], last: dict[int, int]
    ) -> dict[int, int]:
        """Write a batch. ``last``: the new last numbers. Returns the trims that are not complete."""
        if _is_counted(batch):
            self._tally.count(db, len(batch.appends))
        if batch.definitions:
            self._define(db, batch.definitions)
        if batch.appends:
            self._append(db, segments, last)
        if batch.cursors:
            self._move(db, batch.cursors)
        for partition, gaps in batch.gaps.items():
            for low, high in gaps:
                self._removal.cut(db, partition, low, high)
            self._add_done(db, [(GAPS_CHANNEL, partition, *gap) for gap in gaps])
        for partition, up_to in batch.trims.items():
            trimmed = max(self._trimmed.get(partition, 0), up_to)
            last_seq = max(last.get(partition) or self._last.get(partition, 0), up_to)
            self._number(db, partition, last_seq, trimmed, 0, 0)
            db.execute(_FORGET_DONE, (GAPS_CHANNEL, partition, up_to))
        for partition in batch.partitions_removed:
            self._number(db, partition, SEQ_MASK, SEQ_MASK, 0, 0)
            for table in ("cursors", "done", "states"):
                db.execute(f"delete from {table} where partition = ?", (partition,))
        removed = dict.fromkeys(batch.partitions_removed, SEQ_MASK)
        trims = self._trim(db, {**self._trims, **batch.trims, **removed}, _TRIM_ROWS)
        # After the trims: on a full disk a dead letter takes the pages of its message.
        if batch.dead_added:
            db.executemany(
                "insert into dead values(?,?,?,?,?,?,?,?,?,?)",
                [(*row, row_sum(row[:6], *row[6:])) for row in batch.dead_added],
            )
            db.executemany(
                "insert into last_dead values(?,?) on conflict(channel) do update set id = max(id, excluded.id)",
                [(row.channel, row.id) for row in batch.dead_added],
            )
        if batch.dead_removed:
            db.executemany("delete from dead where channel = ? and id = ?", batch.dead_removed)
        for channel in batch.channels_removed:
            for table in ("cursors", "done", "states", "dead", "last_dead"):
                db.execute(f"delete from {table} where channel = ?", (channel,))
        return trims

    def _trim(self, db: sqlite3.Connection, trims: dict[int, int], items_max: int) -> dict[int, int]:
        """Remove trimmed messages, but no more than the log has room for, if each has a page of its own."""
        return trims and self._removal.trim(db, trims, min(items_max, self._reserve.log_room_bytes() // PAGE_BYTES))

    def _number(
        self, db: sqlite3.Connection, partition: int, last_seq: int, trimmed: int, items: int, size: int
    ) -> None:
        """Write the numbers of a partition, and change the counts of its messages and bytes."""
        db.execute(
            "insert into partitions values(?,?,?,?,?,?) on conflict(partition) do update set "
            "last_seq = excluded.last_seq, trimmed = excluded.trimmed, sum = excluded.sum, "
            "items = items + excluded.items, bytes = bytes + excluded.bytes",
            (partition, last_seq, trimmed, items, size, row_sum((partition, last_seq, trimmed))),
        )

    def _define(self, db: sqlite3.Connection, definitions: dict[str, bytes | None]) -> None:
        db.executemany(
            "insert or replace into definitions values(?,?,?)",
            [(key, value, row_sum((), key, value)) for key, value in definitions.items() if value is not None],
        )
        if removed := [(key,) for key, value in definitions.items() if value is None]:
            db.executemany("delete from definitions where key = ?", removed)

    def _pack(self, batch: StoreBatch) -> list[Segment]:
        """Return the rows of a batch's new messages, partition by partition."""
        by_partition: dict[int, list[MessageRow]] = {}
        for partition, run in groupby(batch.appends, attrgetter("partition")):
            by_partition.setdefault(partition, []).extend(run)
        segments: list[Segment] = []
        for partition, rows in by_partition.items():
            segments += self._bodies.pack(partition, rows, batch.compression.get(partition))
        return segments

    def _append(self, db: sqlite3.Connection, segments: list[Segment], last: dict[int, int]) -> None:
        for partition, group in groupby(segments, lambda each: each.id >> SEQ_BITS):
            made = list(group)
            items, size = sum([each.items for each in made]), sum([each.body_bytes for each in made])
            self._number(db, partition, last[partition], self._trimmed.get(partition, 0), items, size)
        # Each statement releases and reacquires the GIL, for which the event loop competes.
        if len(segments) == 1:
            db.execute(INSERT, segments[0])
        else:
            db.executemany(INSERT, segments)

    def _move(self, db: sqlite3.Connection, cursors: dict[tuple[int, int], CursorChange]) -> None:
        marked = self._marked
        for key in cursors:
            if key not in marked:  # before any change, so that it holds when this step is undone
                marked[key] = db.execute(_LAST_MARK, key * 2).fetchone()[0]
        places = [(*key, change.cursor.ack_floor, change.cursor.delivered_up_to) for key, change in cursors.items()]
        db.executemany("insert or replace into cursors values(?,?,?,?,?)", _summed(places))
        for key, change in cursors.items():
            for table in ("done", "states") if change.is_reset else ():
                db.execute(f"delete from {table} where channel = ? and partition = ?", key)
        removed = [(*key, seq) for key, change in cursors.items() for seq in change.states_removed]
        if removed:
            db.executemany("delete from states where channel = ? and partition = ? and seq = ?", removed)
        states = [state for change in cursors.values() for state in change.states_set]
        if states:
            db.executemany(
                "insert or replace into states values(?,?,?,?,?,?,?)",
                [(*state, row_sum(state[:5], state[5])) for state in states],
            )
        done = [(*key, low, high) for key, change in cursors.items() for low, high in change.done_added]
        if done:
            self._add_done(db, done)
        for channel, partition, seq in [state[:3] for state in states] + [row[:3] for row in done]:
            marked[channel, partition] = max(marked[channel, partition], seq)
        passed = [(*key, change.cursor.ack_floor) for key, change in cursors.items() if marked[key]]
        if passed:  # the store deletes rows below the ack floor
            db.executemany(_FORGET_DONE, passed)
            db.executemany("delete from states where channel = ? and partition = ? and seq <= ?", passed)

    def _add_done(self, db: sqlite3.Connection, rows: Sequence[tuple[int, int, int, int]]) -> None:
        db.executemany(
            "delete from done where channel = ? and partition = ? and low > ? and low <= ? and high <= ?",
            [(*row, row[3]) for row in rows],
        )
        db.executemany(
            "insert into done values(?,?,?,?,?) on conflict(channel, partition, low) do update "
            "set high = excluded.high, sum = excluded.sum where excluded.high > high",
            _summed(rows),
        )

    # Watching

    def limit_pages(self, pages: int) -> int:
        """Cap the file at this many pages, but not below its current size, as a full disk would. Return the old cap."""
        db = self._open_db
        before = int(db.execute("pragma max_page_count").fetchone()[0])
        db.execute(f"pragma max_page_count={pages or 1}")
        return before

    def statistics(self) -> StoreStatistics:
        """Counts since `open`, and the size on disk."""
        size = 0
        for suffix in ("", "-wal"):
            with contextlib.suppress(OSError):
                size += self.path.with_name(self.path.name + suffix).stat().st_size
        return StoreStatistics(
            bytes_on_disk=size,
            commits=self._commits,
            fsyncs=self._fsyncs,
            rows_written=self._rows,
            bodies_compressed=self._bodies.codec.compressed,
            compressed_from_bytes=self._bodies.codec.from_bytes,
            compressed_to_bytes=self._bodies.codec.to_bytes,
        )


def _has_messages(batch: StoreBatch) -> bool:
    """Whether a full disk refuses the batch."""
    return bool(batch.appends or batch.value_keys or batch.results)


def _is_counted(batch: StoreBatch) -> bool:
    """Whether the loss of a batch would lose data. Without its acknowledgements, messages only come again."""
    return bool(batch.appends or batch.definitions)


def _summed(rows: Sequence[tuple[int, ...]]) -> list[tuple[int, ...]]:
    return [(*row, row_sum(row)) for row in rows]
