"""The rows of ``segments`` that are blocks. Everything raises ``sqlite3.Error``.

A block leaves the file only as a whole. Until then, those of its messages that a gap has removed stay in it, and each
read here leaves them out.
"""

import sqlite3
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.protocols.queues.blocks import BlockPart, MessageBlock
from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.protocols.queues.records import MessageRow
from dep2p.storage.queue_store import GAPS_CHANNEL
from dep2p.storage.sqlite.integrity import unless_damaged
from dep2p.storage.sqlite.segments import INSERT, SEQ_BITS, Bodies, Segment, is_block, numbers_around, seqs_of

_TOPICS: Final = BlockPart.LABEL_INDEXES
"""``block_topics`` has a copy of each block up to this part, since SQLite reads a value only as a whole."""
_OPEN_BLOCKS: Final = 2
"""Blocks that stay decoded, since a reader takes each in several pages."""


def insert_block(db: sqlite3.Connection, row: Segment) -> None:
    """Write the row of a block, and its entry in the index by topic. A trigger removes that with the row."""
    db.execute(INSERT, row)
    db.execute("replace into block_topics values(?,?)", (row.id, row.data[: MessageBlock(row.data).end_of(_TOPICS)]))


def data_of(db: sqlite3.Connection, table: str, row_id: int) -> bytes:
    """Return the data of a row; nothing if its pages are damaged."""
    found = None
    with unless_damaged():
        found = db.execute(f"select cast(data as blob) from {table} where id = ?", (row_id,)).fetchone()
    return (found and found[0]) or b""


def read_block(db: sqlite3.Connection, row: Sequence[int], last: BlockPart) -> MessageBlock | None:
    """Read and check the block of a row up to a part. Return None if it is damaged."""
    table = "block_topics" if last <= _TOPICS else "segments"
    try:
        block = MessageBlock(data_of(db, table, row[0]))
        block.check(last)
    except ProtocolError:
        return None
    return block if block.seqs == seqs_of(row) else None


def sum_in_blocks(db: sqlite3.Connection, partition: int, low: int, high: int) -> tuple[int, int]:
    """Count the messages of a range that are in blocks, and the bytes of their bodies."""
    count = size = 0
    for row in filter(is_block, numbers_around(db, partition, low, high)):
        seqs = seqs_of(row)
        start, stop = max(low, seqs.start) - seqs.start, min(high + 1, seqs.stop) - seqs.start
        count += stop - start
        if block := read_block(db, row, BlockPart.BODY_SIZES):
            size += block.body_bounds[stop] - block.body_bounds[start]
    return count, size


def gaps_in(db: sqlite3.Connection, partition: int, seqs: range) -> Ranges:
    """Return the gaps that touch a range."""
    query = "select low, high from done where channel = ? and partition = ? and low < ? and high >= ? order by low"
    return Ranges(joined(db.execute(query, (GAPS_CHANNEL, partition, seqs.stop, seqs.start))))


def outside_gaps(db: sqlite3.Connection, partition: int, seqs: range) -> Iterator[int]:
    """Return the numbers of a range that no gap has removed."""
    parts = gaps_in(db, partition, seqs).outside(seqs.start, seqs.stop - 1)
    return chain.from_iterable([range(low, high + 1) for low, high in parts])


class BlockRows:
    """Turns blocks into messages. ``bodies`` takes note of the damaged ones."""

    def __init__(self, bodies: Bodies) -> None:
        self._bodies = bodies
        self._open: deque[tuple[int, MessageBlock]] = deque(maxlen=_OPEN_BLOCKS)

    def forget(self) -> None:
        """Read each block from the file again."""
        self._open.clear()

    def unpack(self, db: sqlite3.Connection, row: Sequence[int], from_seq: int) -> Iterator[MessageRow]:
        """Return the messages of a block from one number on. If it is damaged, all have `DAMAGED_META`."""
        partition, seqs = row[0] >> SEQ_BITS, seqs_of(row)
        if from_seq >= seqs.stop:
            return iter(())
        wanted = outside_gaps(db, partition, range(max(from_seq, seqs.start), seqs.stop))
        block = dict(self._open).get(row[0])
        if block is None and (block := read_block(db, row, BlockPart.SIGNATURES)):
            self._open.append((row[0], block))
        if block is not None:
            with suppress(ProtocolError):
                return block.rows(partition, wanted)
        lost = {seq: self._bodies.damaged_row(partition, seq) for seq in outside_gaps(db, partition, seqs)}
        return map(lost.__getitem__, wanted)
