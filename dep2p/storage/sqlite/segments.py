"""Messages in a queues' file: those with numbers in a row that were published together are one row, a segment. A row
for each message costs three times as much to write, and again to remove.

A row of a capture may instead be a block (block_rows.py). It has the same numbers, and its ``sum`` tells it apart.
"""

import sqlite3
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import zstandard

from dep2p.protocols.queues.blocks import BLOCK_ITEMS, BLOCK_MARK, MessageBlock
from dep2p.protocols.queues.records import MessageRow
from dep2p.storage.compression import BodyCodec
from dep2p.storage.queue_store import DAMAGED_META

SEQ_BITS: Final = 40
"""The id of a segment is its partition and, in these bits, the number of its first message."""
SEQ_MASK: Final = (1 << SEQ_BITS) - 1
SEGMENT_ITEMS: Final = 64
_SEGMENT_BYTES: Final = 131_072
"""The largest segment, unless it holds a single message. Larger ones save little, and every read of a message loads a
whole segment.
"""
_COMPRESSED: Final = 1
_BODY_BYTES_MAX: Final = 1 << 30
_NUMBERS: Final = struct.Struct(">QIQ")
_HEAD: Final = struct.Struct(">I")
_ENTRY: Final = struct.Struct(">5I")
_ENTRIES: Final = [struct.Struct(f">{5 * items}I") for items in range(SEGMENT_ITEMS + 1)]
_FIELDS: Final = 5

_BLOCK_SUM: Final = 0x5A5A5A5A << 32
"""Added to the ``sum`` of a block."""
UNCOUNT: Final = "update partitions set items = max(0, items - ?), bytes = max(0, bytes - ?) where partition = ?"
INSERT: Final = "insert into segments values(?,?,?,?,?)"
NUMBERS_OF: Final = "select id, items, bytes, sum from segments where id between ? and ? order by id limit ?"
"""The query of `span` and `last_of`; it reads no data."""
ROWS: Final = (
    "select id, items, bytes, sum, case when sum < 1 << 32 then data end from segments "
    "where id between ? and ? order by id"
)
"""Leaves out the data of blocks, which may be decoded already."""


class Segment(NamedTuple):
    """A row of the table. ``data``: CRC-32 of ``sum`` and the index; the index: for each message the lengths of its
    meta and its stored body, the size of the body itself, 1 when it is compressed, the CRC-32 of both; then meta and
    body of each."""

    id: int
    items: int
    body_bytes: int
    """Bytes of the bodies before compression."""
    sum: int
    """The CRC-32 of the numbers before it."""
    data: bytes


def segment_id(partition: int, seq: int) -> int:
    """Return the key of a segment that begins with this message."""
    return partition << SEQ_BITS | min(seq, SEQ_MASK)


def segment_ids(partition: int, from_seq: int, to_seq: int) -> tuple[int, int]:
    """Return the lowest and the highest key of segments that begin in a range of numbers."""
    return segment_id(partition, from_seq), segment_id(partition, to_seq)


def first_id(db: sqlite3.Connection, partition: int, seq: int) -> int:
    """Return the lowest key of the rows that may have a message, or later ones. Raises ``sqlite3.Error``."""
    holds = db.execute(
        "select max(id) from segments where id between ? and ?", segment_ids(partition, 0, seq)
    ).fetchone()
    return segment_id(partition, seq) if holds[0] is None else int(holds[0])


def numbers_around(db: sqlite3.Connection, partition: int, low: int, high: int, most: int = -1) -> list[Sequence[int]]:
    """Return the `NUMBERS_OF` the first rows that may have messages of a range. Raises ``sqlite3.Error``."""
    rows = db.execute(NUMBERS_OF, (first_id(db, partition, low), segment_id(partition, high), most))
    return [row for row in rows if last_of(row) >= low]


def is_block(row: Sequence[int]) -> bool:
    """Whether a row has the sound numbers of a block."""
    return type(row[3]) is int and row[3] >= _BLOCK_SUM and span(*row[:4]) is not None


def block_row(partition: int, block: MessageBlock, body_bytes: int) -> Segment:
    """Return the row of a block."""
    numbers = segment_id(partition, block.seqs.start), len(block.seqs), body_bytes
    return Segment(*numbers, _sum(*numbers) + _BLOCK_SUM, block.data)


def lost_rows(partition: int, seqs: range) -> Iterator[Segment]:
    """Yield blocks without data. They stand for messages whose rows are gone, which then read as damaged."""
    for first in seqs[::BLOCK_ITEMS]:
        numbers = segment_id(partition, first), min(BLOCK_ITEMS, seqs.stop - first), 0
        yield Segment(*numbers, _sum(*numbers) + _BLOCK_SUM, b"")


def seqs_of(row: Sequence[int]) -> range:
    """Return the numbers of a row's messages."""
    return range(row[0] & SEQ_MASK, last_of(row) + 1)


def last_of(row: Sequence[int]) -> int:
    """Return the last number of a segment; of a damaged one the last that it may have."""
    known = span(*row[:4])
    return (row[0] & SEQ_MASK) + (SEGMENT_ITEMS if known is None else known[0]) - 1


def span(row_id: object, items: object, size: object, total: object) -> tuple[int, int] | None:
    """Return messages and their bytes of a row with these numbers; None when they are damaged."""
    if not isinstance(row_id, int) or not isinstance(items, int) or not isinstance(size, int):
        return None
    if not 0 < items <= BLOCK_ITEMS or not 0 <= size < 1 << 63:
        return None
    expected = _sum(row_id, items, size)
    is_segment = total == expected and items <= SEGMENT_ITEMS
    return (items, size) if is_segment or total == expected + _BLOCK_SUM else None


def _sum(row_id: int, items: int, size: int) -> int:
    return zlib.crc32(_NUMBERS.pack(row_id, items, size))


Kept = tuple[int, int, int, int, int, int, bytes]
"""A message in its stored form: its number, the five numbers of its index entry, and meta and stored body joined."""


def as_kept(row: MessageRow) -> Kept:
    """Return a message without compression. A damaged one gets a wrong checksum, so that it stays known as damaged."""
    joined = row.meta + row.body
    return row.seq, len(row.meta), len(row.body), len(row.body), 0, zlib.crc32(joined) ^ (not row.meta), joined


def segments_of(partition: int, messages: Iterable[Kept]) -> Iterator[Segment]:
    """Yield rows for messages in rising order."""
    index: list[int] = []
    parts: list[bytes] = []
    first = expected = total = kept = 0
    for seq, meta_bytes, kept_bytes, size, flags, crc, joined in messages:
        if parts and (seq != expected or len(parts) == SEGMENT_ITEMS or kept + kept_bytes > _SEGMENT_BYTES):
            yield _segment(partition, first, total, index, parts)
            index, parts = [], []
            total = kept = 0
        if not parts:
            first = seq
        expected = seq + 1
        index += (meta_bytes, kept_bytes, size, flags, crc)
        parts.append(joined)
        total += size
        kept += kept_bytes
    if parts:
        yield _segment(partition, first, total, index, parts)


def _segment(partition: int, first: int, size: int, index: list[int], parts: list[bytes]) -> Segment:
    row_id, items = partition << SEQ_BITS | first, len(index) // _FIELDS
    total = _sum(row_id, items, size)
    packed = _ENTRIES[items].pack(*index)
    return Segment(row_id, items, size, total, b"".join([_HEAD.pack(zlib.crc32(packed, total)), packed, *parts]))


class Bodies:
    """Compresses bodies as their queue chooses; by default with zstd, from a size on (0: none)."""

    def __init__(self, compress_bytes_min: int) -> None:
        self._least = compress_bytes_min
        self.codec: BodyCodec = BodyCodec()
        self.damaged: list[tuple[int, int]] = []
        """Partition and number of the damaged messages that `unpack` has yielded, until the store takes them."""

    def pack(self, partition: int, messages: Sequence[MessageRow], method: str | None = None) -> Iterator[Segment]:
        """Yield rows for new messages of a partition."""
        least = self._least if method is None else int(method != "none")
        for start in range(0, len(messages), SEGMENT_ITEMS):
            rows = messages[start : start + SEGMENT_ITEMS]
            whole = self._pack_plainly(partition, rows, least)
            yield from segments_of(partition, self._keep(rows, method or "zstd", least)) if whole is None else (whole,)

    def _pack_plainly(self, partition: int, rows: Sequence[MessageRow], least: int) -> Segment | None:
        """Do as `segments_of`, column by column, when the messages are one segment without compression."""
        metas, bodies = [row.meta for row in rows], [row.body for row in rows]
        sizes = list(map(len, bodies))
        size = sum(sizes)
        if rows[-1].seq - rows[0].seq >= len(rows) or size > _SEGMENT_BYTES or 0 < least <= max(sizes):
            return None
        index = [0] * (_FIELDS * len(rows))
        index[0::_FIELDS] = map(len, metas)
        index[1::_FIELDS] = index[2::_FIELDS] = sizes
        index[4::_FIELDS] = map(zlib.crc32, bodies, map(zlib.crc32, metas), strict=False)
        parts = metas + bodies
        parts[0::2], parts[1::2] = metas, bodies
        return _segment(partition, rows[0].seq, size, index, parts)

    def _keep(self, messages: Sequence[MessageRow], method: str, least: int) -> Iterator[Kept]:
        crc32 = zlib.crc32
        for row in messages:
            seq, meta, body = row.seq, row.meta, row.body
            size = kept_bytes = len(body)
            flags = 0
            if least and size >= least and (smaller := self.codec.compress(body, method)):
                body, flags, kept_bytes = smaller, _COMPRESSED, len(smaller)
            joined = meta + body
            yield seq, len(meta), kept_bytes, size, flags, crc32(joined), joined

    def unpack(self, row: Sequence[object], from_seq: int, end_seq: int) -> Iterator[MessageRow]:
        """Yield the messages of a row from one number on; each damaged one with `DAMAGED_META`, and all up to
        ``end_seq`` (not included) when it cannot be known which there are."""
        row_id, items, size, total, data = row
        assert isinstance(row_id, int)
        partition, first = row_id >> SEQ_BITS, row_id & SEQ_MASK
        index = index_of(row)
        if index is None or not isinstance(data, bytes) or not isinstance(total, int):
            known = span(row_id, items, size, total)
            most = SEGMENT_ITEMS if known is None else known[0]
            if known is None and isinstance(data, bytes) and data.startswith(BLOCK_MARK):
                most = BLOCK_ITEMS
            for seq in range(max(first, from_seq), min(end_seq, first + most)):
                yield self.damaged_row(partition, seq)
            return
        at = _HEAD.size + _ENTRY.size * (len(index) // _FIELDS)
        fields, crc32 = iter(index), zlib.crc32
        for seq, (meta_bytes, kept_bytes, _of, flags, crc) in enumerate(
            zip(fields, fields, fields, fields, fields, strict=True), first
        ):
            middle = at + meta_bytes
            end = middle + kept_bytes
            if seq >= from_seq:
                meta, body = data[at:middle], data[middle:end]
                if crc != crc32(body, crc32(meta)):
                    yield self.damaged_row(partition, seq)
                elif flags:
                    yield self._whole(partition, seq, meta, body, flags)
                else:
                    yield MessageRow(partition, seq, meta, body)
            at = end

    def damaged_row(self, partition: int, seq: int) -> MessageRow:
        """Note a damaged message, and return what stands for it."""
        self.damaged.append((partition, seq))
        return MessageRow(partition, seq, DAMAGED_META, b"")

    def _whole(self, partition: int, seq: int, meta: bytes, body: bytes, flags: int) -> MessageRow:
        whole = self.codec.restore(body, _BODY_BYTES_MAX) if flags & _COMPRESSED else body
        return self.damaged_row(partition, seq) if whole is None else MessageRow(partition, seq, meta, whole)


def index_of(row: Sequence[object]) -> tuple[int, ...] | None:
    """Return the index of a row, five numbers for each message; None when it is damaged."""
    row_id, items, size, total, data = row
    known = span(row_id, items, size, total)
    if known is None or not isinstance(data, bytes) or not isinstance(total, int):
        return None
    entries = _ENTRIES[known[0]]
    end = _HEAD.size + entries.size
    if len(data) < end or _HEAD.unpack_from(data)[0] != zlib.crc32(data[_HEAD.size : end], total):
        return None
    return entries.unpack_from(data, _HEAD.size)


def emptied_seqs(row: Sequence[int]) -> list[int]:
    """Return the numbers of a segment that `as_kept` has stored as damaged."""
    meta_sizes = (index_of(row) or ())[::_FIELDS]
    return [seq for seq, meta_bytes in enumerate(meta_sizes, row[0] & SEQ_MASK) if not meta_bytes]


def size_up_to(row: Sequence[object], seq: int) -> tuple[int, int]:
    """Count the messages of a row with numbers up to ``seq``, and the bytes of their bodies."""
    row_id, index = row[0], index_of(row)
    assert isinstance(row_id, int)
    if index is None:
        return 0, 0
    count = max(0, min(len(index) // _FIELDS, seq - (row_id & SEQ_MASK) + 1))
    return count, sum(index[2 : _FIELDS * count : _FIELDS])


def without(row: Sequence[object], low: int, high: int) -> list[Segment] | None:
    """Return the segments that remain of a row without a range of numbers; None when its index is damaged. Messages
    keep their checksums, so that a damaged one stays known as damaged."""
    row_id, data, index = row[0], row[4], index_of(row)
    if index is None or not isinstance(row_id, int) or not isinstance(data, bytes):
        return None
    remaining: list[Kept] = []
    at = _HEAD.size + _ENTRY.size * (len(index) // _FIELDS)
    for seq, entry in enumerate(range(0, len(index), _FIELDS), row_id & SEQ_MASK):
        meta_bytes, kept_bytes, size, flags, crc = index[entry : entry + _FIELDS]
        end = at + meta_bytes + kept_bytes
        if not low <= seq <= high:
            remaining.append((seq, meta_bytes, kept_bytes, size, flags, crc, data[at:end]))
        at = end
    return list(segments_of(row_id >> SEQ_BITS, remaining))


def old_message(row_id: int, form: object, meta: object, body: object) -> Kept:
    """Convert a row of a file before schema 4. ``form``: 1 when compressed, 2 when it has a checksum, that above
    them."""
    kept_meta = meta if isinstance(meta, bytes) else b""
    kept_body = body if isinstance(body, bytes) else b""
    number = form if isinstance(form, int) else 0
    crc = zlib.crc32(kept_body, zlib.crc32(kept_meta))
    if not isinstance(meta, bytes) or not isinstance(body, bytes) or not isinstance(form, int):
        crc ^= 1  # damaged, and marked as damaged
    elif number & 2:
        crc = number >> 2 & 0xFFFFFFFF
    size = len(kept_body)
    if number & _COMPRESSED:
        try:
            size = max(0, zstandard.frame_content_size(kept_body[:18])) & 0xFFFFFFFF
        except zstandard.ZstdError:
            size = 0
    flags = number & _COMPRESSED
    return row_id & SEQ_MASK, len(kept_meta), len(kept_body), size, flags, crc, kept_meta + kept_body
