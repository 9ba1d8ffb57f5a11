"""What a queues' file does for the history of captures: it seals, searches and mends blocks, and keeps their index.

Invariant: only `mend` changes what `QueueStore.scan` returns, and it replaces only damaged messages. Each change
is one transaction, so a kill leaves either the segments or their block. The methods block, are called like those of the
store, and raise StoreError. Reasons: docs/design/queue-stores.md.
"""

import shutil
import sqlite3
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from dep2p.base.files.checksums import row_sum
from dep2p.errors import StoreError
from dep2p.protocols.queues.blocks import BLOCK_ITEMS, BlockPart, MessageBlock, encode_block
from dep2p.protocols.queues.message import FIXED_BYTES
from dep2p.protocols.queues.records import MessageRow
from dep2p.storage.sqlite.block_rows import data_of, insert_block, read_block
from dep2p.storage.sqlite.integrity import malformed, unless_damaged
from dep2p.storage.sqlite.schema import add_history, has_history
from dep2p.storage.sqlite.segments import (
    INSERT,
    SEGMENT_ITEMS,
    SEQ_BITS,
    SEQ_MASK,
    UNCOUNT,
    Segment,
    as_kept,
    block_row,
    first_id,
    is_block,
    last_of,
    numbers_around,
    segment_id,
    segment_ids,
    segments_of,
    seqs_of,
    span,
)
from dep2p.storage.sqlite.sound_rows import MissingRows, RowWalk, of_partition

_BODY_BYTES: Final = 1 << 20
_ROW_BYTES: Final = 4 << 20
"""The bodies of a block, and the rows that it replaces, have at most these bytes. Every read decodes a whole block."""
_SEARCHED_BLOCKS: Final = 64
_DECODED_BLOCKS: Final = 4
"""Bounds of one search, during which commits wait."""
_REMOVED_PAGES: Final = 2_048
_DAMAGED_MAX: Final = 1_024
_SIZED: Final = "select id, items, bytes, sum, length(data) from segments where id between ? and ? order by id"


class HistoryFile(Protocol):
    """The store, as its history uses it."""

    path: Path

    def past_damage[T](self, call: Callable[[], T]) -> T: ...

    def salvage_if_damaged(self, table: str) -> None: ...

    def scan(self, partition: int, from_seq: int, *, items_max: int, bytes_max: int) -> list[MessageRow]: ...

    def reading_rows(self) -> AbstractContextManager[sqlite3.Connection]: ...

    def messages(self, db: sqlite3.Connection, partition: int, from_seq: int, to_seq: int) -> Iterator[MessageRow]: ...

    def rewrite(self, partition: int, write: Callable[[sqlite3.Connection], None]) -> None: ...

    def withdraw_loss(self, rows: Sequence[MessageRow]) -> None: ...


class DiskRoom(NamedTuple):
    """The bytes of a store's disk."""

    free: int
    """Includes the free pages of the file."""
    total: int


class BlockHistory:
    """The history of the captures in one file."""

    block_items: int = BLOCK_ITEMS

    def __init__(self, file: HistoryFile) -> None:
        self._file = file
        self.damaged: dict[int, deque[tuple[int, int]]] = {}
        """For each watched partition, ranges of damaged messages that reads have met. Any thread may take them."""
        self.grown_bytes: Counter[int] = Counter()
        """For each watched partition, the bytes of its new rows, less what sealing has saved."""

    def watch(self, partition: int) -> None:
        """Treat a partition as a capture's from now on. Any thread may call it."""
        self.damaged[partition] = deque(maxlen=_DAMAGED_MAX)

    def is_watched(self, partition: int) -> bool:
        """Whether a partition is a capture's."""
        return partition in self.damaged

    def note_appended(self, segments: Sequence[Segment]) -> None:
        """Count the rows of a commit."""
        for each in segments:
            if self.is_watched(each.id >> SEQ_BITS):
                self.grown_bytes[each.id >> SEQ_BITS] += len(each.data)

    # Sealing

    def fills_block(self, items: int, body_bytes: int) -> bool:
        """Whether `seal` has work if so much follows its number. Any thread may call it."""
        return items > self.block_items or body_bytes > _BODY_BYTES

    def seal(self, partition: int, after: int, method: str) -> int:
        """Turn the next segments behind a number into a block. Return the number at which to go on."""
        return self._file.past_damage(lambda: self._seal(partition, after, method))

    def _seal(self, partition: int, after: int, method: str) -> int:
        with self._file.reading_rows() as db:
            run = self._next_run(db, partition, after)
            if not run:
                return after
            first, last = run[0][0] & SEQ_MASK, last_of(run[-1])
            if is_block(run[0]) or last - first < self.block_items // SEGMENT_ITEMS:  # so few gain nothing
                return last
            rows = list(self._file.messages(db, partition, first, last))
        sound = list(takewhile(lambda row: len(row.meta) >= FIXED_BYTES, rows))
        whole = [row for row in run if last_of(row) < first + len(sound)]
        if not whole or run[0][2] > _BODY_BYTES:  # a damaged segment stays, so that it is reported and can be mended
            return last_of(run[0])
        last = last_of(whole[-1])
        block = _checked_block(sound[: last - first + 1], method)

        def write(db: sqlite3.Connection) -> None:
            add_history(db)
            db.execute("delete from segments where id between ? and ?", (whole[0][0], whole[-1][0]))
            insert_block(db, block)

        self._file.rewrite(partition, write)
        self.grown_bytes[partition] += len(block.data) - sum([row[4] for row in whole])
        return last

    def _next_run(self, db: sqlite3.Connection, partition: int, after: int) -> list[Any]:
        """Return the next segments that fit into a block, or one row that cannot. Return none if more may join."""
        run: list[Any] = []
        items = body_bytes = row_bytes = 0
        with closing(db.execute(_SIZED, segment_ids(partition, after + 1, SEQ_MASK))) as rows:
            for row in of_partition(rows, partition):
                if is_block(row) or span(*row[:4]) is None or not row[4]:
                    return run or [row]
                follows = not run or row[0] == run[0][0] + items
                items, body_bytes, row_bytes = items + row[1], body_bytes + row[2], row_bytes + row[4]
                if not follows or self.fills_block(items, body_bytes) or row_bytes > _ROW_BYTES:
                    return run or [row]
                run.append(row)
        return []

    # Reading

    def search(
        self, partition: int, after: int, is_wanted: Callable[[bytes], object], most: int
    ) -> tuple[list[int], int]:
        """Return up to ``most`` numbers that may be of wanted topics, and the number up to which that is all.

        It ends at the first row that is not the next sound block, and may return numbers that a gap has removed.
        """
        found: list[int] = []
        decoded = 0
        with self._file.reading_rows() as db, unless_damaged():
            for row in numbers_around(db, partition, after + 1, SEQ_MASK, _SEARCHED_BLOCKS):
                block = read_block(db, row, BlockPart.LABEL_INDEXES) if is_block(row) else None
                if block is None or after + 1 not in block.seqs or decoded == _DECODED_BLOCKS:
                    break
                seqs = [seq for seq in block.find(is_wanted) if seq > after]
                found += seqs
                if len(found) > most:
                    return found[:most], found[most - 1]
                after, decoded = block.seqs[-1], decoded + bool(seqs)
        return found, after

    def block_after(self, partition: int, after: int, last: BlockPart) -> MessageBlock | None:
        """Return the block of the next message, checked up to a part; None if that is in no sound block."""
        with self._file.reading_rows() as db:
            row = RowWalk(db, partition).row_of(after + 1)
            return read_block(db, row, last) if row is not None and is_block(row) else None

    # Damage

    def scrub(self, partition: int, after: int) -> int | None:
        """Check the next block, or some segments. Return the number at which to go on; None at the end."""
        if block := self.block_after(partition, after, BlockPart.SIGNATURES):
            if self.block_after(partition, after, BlockPart.LABEL_INDEXES) is None:
                self._file.salvage_if_damaged("block_topics")
            return block.seqs[-1]
        rows = self._file.scan(partition, after + 1, items_max=self.block_items, bytes_max=_BODY_BYTES)
        return rows[-1].seq if rows else None

    def mend(self, partition: int, good: Sequence[MessageRow], method: str) -> None:
        """Put messages in rising order into the places of damaged ones."""
        self._file.past_damage(lambda: self._mend(partition, good, method))

    def _mend(self, partition: int, good: Sequence[MessageRow], method: str) -> None:
        by_seq = {row.seq: row for row in good}
        with self._file.reading_rows() as db:
            stored = [
                (row, list(self._file.messages(db, partition, row[0] & SEQ_MASK, row[0] & SEQ_MASK)))
                for row in numbers_around(db, partition, good[0].seq, good[-1].seq)
            ]
            if not all(map(RowWalk(db, partition).row_of, by_seq)):
                raise malformed("some messages have no row")

        def write(db: sqlite3.Connection) -> None:
            for row, old in stored:
                new = [each if each.meta else by_seq.get(each.seq, each) for each in old]
                if new == old:
                    continue
                db.execute("delete from segments where id = ?", (row[0],))
                if is_block(row) and len(new) == len(seqs_of(row)) and all(each.meta for each in new):
                    insert_block(db, _checked_block(new, method))
                else:
                    db.executemany(INSERT, segments_of(partition, map(as_kept, new)))
                if before := span(*row):
                    db.execute(UNCOUNT, (before[0] - len(new), before[1] - _size_of(new), partition))

        self._file.rewrite(partition, write)

    def withdraw_loss(self, rows: Sequence[MessageRow]) -> None:
        """Take back the report of messages that `mend` has replaced before any reader missed them."""
        self._file.withdraw_loss(rows)

    # The index

    def index_page(self, partition: int, page: int) -> bytes | None:
        """Return a page of a partition's index; None if it is missing or damaged."""
        row_id = segment_id(partition, page)
        row = None
        with self._file.reading_rows() as db, unless_damaged():
            query = "select sum, cast(data as blob) from index_pages where id = ?"
            row = db.execute(query, (row_id,)).fetchone() if has_history(db) else None
        return bytes(row[1]) if row is not None and row[0] == row_sum((row_id,), row[1]) else None

    def save_index(self, partition: int, pages: Mapping[int, bytes | None], is_new: bool) -> None:
        """Commit pages of an index; None removes one. ``is_new``: they replace all others."""
        if is_new:
            self._file.salvage_if_damaged("index_pages")
        by_id = {segment_id(partition, page): pages[page] for page in sorted(pages)}

        def write(db: sqlite3.Connection) -> None:
            add_history(db)
            while is_new and remove_index(db, partition):
                pass
            db.executemany("delete from index_pages where id = ?", [(at,) for at in by_id if by_id[at] is None])
            rows = [(at, row_sum((at,), data), data) for at, data in by_id.items() if data is not None]
            db.executemany("replace into index_pages values(?,?,?)", rows)

        self._file.past_damage(lambda: self._file.rewrite(partition, write))

    # Space

    def room(self) -> DiskRoom:
        """Return the room for more history."""
        with self._file.reading_rows() as db:
            in_file = db.execute("pragma freelist_count").fetchone()[0] * db.execute("pragma page_size").fetchone()[0]
        try:
            usage = shutil.disk_usage(self._file.path.parent)
        except OSError as error:
            raise StoreError(f"cannot read the free space for {self._file.path}: {error}") from None
        return DiskRoom(usage.free + in_file, usage.total)

    def bytes_per_message(self, partition: int, seqs: Sequence[int]) -> float:
        """Return what a message takes in the file, as the mean of those with these numbers."""
        sizes: list[float] = []
        with self._file.reading_rows() as db, unless_damaged():
            for seq in seqs:
                row = db.execute(_SIZED, (first_id(db, partition, seq),) * 2).fetchone()
                if row is not None and span(*row[:4]):
                    sizes.append((row[4] or 0) / row[1])
        return sum(sizes) / max(1, len(sizes))

    def oldest_rows(self, partition: int, low: int, high: int, size_bytes: int) -> tuple[int, int]:
        """Return up to which number a range must go to free so many bytes, and the bytes that this frees."""
        until, freed = low - 1, 0
        with self._file.reading_rows() as db:
            for row in islice(RowWalk(db, partition).rows(low, high), BLOCK_ITEMS):
                if isinstance(row, MissingRows):
                    continue
                if freed >= size_bytes or last_of(row) > high:
                    break
                if row[0] & SEQ_MASK >= low:
                    until, freed = last_of(row), freed + len(row[4] or data_of(db, "segments", row[0]))
        return until, freed


def remove_index(db: sqlite3.Connection, partition: int) -> bool:
    """Remove some pages of a partition's index; return whether more may be left. Raises ``sqlite3.Error``."""
    query = "delete from index_pages where id in (select id from index_pages where id between ? and ? limit ?)"
    return has_history(db) and db.execute(query, (*segment_ids(partition, 0, SEQ_MASK), _REMOVED_PAGES)).rowcount > 0


def _size_of(rows: Sequence[MessageRow]) -> int:
    return sum([len(row.body) for row in rows])


def _checked_block(rows: list[MessageRow], method: str) -> Segment:
    """Return the row of a block. It is read back first, because it replaces the only copy of its messages."""
    block = MessageBlock(encode_block(rows, "zstd" if method == "auto" else method))
    assert all(read == row for read, row in zip(block.rows(rows[0].partition, block.seqs), rows, strict=True))
    return block_row(rows[0].partition, block, _size_of(rows))
