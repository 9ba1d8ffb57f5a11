"""Finds segments in the pages of a file without SQLite, which reaches nothing behind a damaged page.

One bad sector hides the rest of its row, or in an inner page all rows below it. But a file with ``auto_vacuum`` has a
pointer map, with the type and the parent of each page (https://www.sqlite.org/fileformat.html). That tells pages in use
from free ones, and links a row's overflow pages a second time. Nothing here is trusted: the checksums of a segment and
of its messages decide.
"""

import contextlib
import struct
from collections.abc import Iterator
from functools import cached_property
from typing import IO, Final

from dep2p.storage.sqlite.segments import Segment, span

_MAP_ENTRY: Final = struct.Struct(">BI")
_FIRST_MAP: Final = 2
_TREE_PAGES: Final = (1, 5)
_LATER_OVERFLOW_PAGE: Final = 4
_TABLE_LEAF: Final = 13
_LEAF_HEAD: Final = struct.Struct(">B2xH3x")
"""The type of a page, and the number of its cells."""
_POINTER_BYTES: Final = 4
_INTEGER_BYTES: Final = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8, 8: 0, 9: 0}
"""By serial type. The last two are the constants 0 and 1."""
_ONE: Final = 9


class RawSegments:
    """The segments of a file that has a pointer map, and no commit that is only in its log."""

    def __init__(self, file: IO[bytes], page_bytes: int, pages: int) -> None:
        self._file = file
        self._page_bytes = page_bytes
        self._tree_pages: list[int] = []
        self._next_overflow: dict[int, int] = {}
        entries = page_bytes // _MAP_ENTRY.size
        for map_page in range(_FIRST_MAP, pages, entries + 1):
            found = _MAP_ENTRY.iter_unpack(self._page(map_page)[: entries * _MAP_ENTRY.size])
            for page, (kind, parent) in zip(range(map_page + 1, pages + 1), found, strict=False):
                if kind in _TREE_PAGES:
                    self._tree_pages.append(page)
                elif kind == _LATER_OVERFLOW_PAGE:
                    self._next_overflow[parent] = page

    def covering(self, low_id: int, high_id: int) -> Iterator[Segment]:
        """Yield the segments that have a message in a range of keys, in order."""
        for first_id, end_id, page in self._leaves:
            if first_id <= high_id and low_id < end_id:
                for row, overflow, rest_bytes in self._cells(page):
                    if row.id <= high_id and low_id < row.id + row.items:
                        yield row._replace(data=row.data + self._overflow(overflow, rest_bytes))

    @cached_property
    def _leaves(self) -> list[tuple[int, int, int]]:
        """The range of keys and the number of each page with segments."""
        leaves: list[tuple[int, int, int]] = []
        for page in self._tree_pages:
            if rows := [row for row, _overflow, _rest_bytes in self._cells(page)]:
                leaves.append((rows[0].id, rows[-1].id + rows[-1].items, page))
        return sorted(leaves)

    def _page(self, number: int) -> bytes:
        """Read a page. One that the disk refuses is all zeros."""
        content = b""
        with contextlib.suppress(OSError):
            self._file.seek((number - 1) * self._page_bytes)
            content = self._file.read(self._page_bytes)
        return content.ljust(self._page_bytes, b"\0")

    def _cells(self, number: int) -> list[tuple[Segment, int, int]]:
        page = self._page(number)
        kind, count = _LEAF_HEAD.unpack_from(page)
        if kind == _TABLE_LEAF and _LEAF_HEAD.size + 2 * count <= len(page):
            starts = struct.unpack_from(f">{count}H", page, _LEAF_HEAD.size)
            return sorted(cell for at in starts if (cell := _cell(page, at)))
        return []

    def _overflow(self, page: int, size_bytes: int) -> bytes:
        parts: dict[int, bytes] = {}
        while page and page not in parts:
            parts[page] = self._page(page)[_POINTER_BYTES:]
            page = self._next_overflow.get(page, 0)
        return b"".join(parts.values())[:size_bytes]


def _cell(page: bytes, at: int) -> tuple[Segment, int, int] | None:
    """Return a segment with the start of its data, the page of the rest, and its size; None for any other cell."""
    size_bytes, at = _varint(page, at)
    row_id, start = _varint(page, at)
    end = start + _local_bytes(size_bytes, len(page))
    head_bytes, at = _varint(page, start)
    serial_types, at = page[at + 1 : at + 4], start + head_bytes  # the first column is the key, and has no value
    numbers: list[int] = []
    for serial_type in serial_types:
        if (length := _INTEGER_BYTES.get(serial_type)) is None:
            return None
        numbers.append(1 if serial_type == _ONE else int.from_bytes(page[at : at + length]))
        at += length
    match numbers:
        case [items, body_bytes, total] if row_id < 1 << 63 and span(row_id, items, body_bytes, total):
            rest_bytes = size_bytes - (end - start)
            overflow = int.from_bytes(page[end : end + _POINTER_BYTES]) if rest_bytes else 0
            return Segment(row_id, items, body_bytes, total, page[at:end]), overflow, rest_bytes
        case _:
            return None


def _local_bytes(size_bytes: int, page_bytes: int) -> int:
    """Return how much of a row is in its leaf, by the formula of the file format."""
    most, least = page_bytes - 35, (page_bytes - 12) * 32 // 255 - 23
    if size_bytes <= most:
        return size_bytes
    local = least + (size_bytes - least) % (page_bytes - _POINTER_BYTES)
    return local if local <= most else least


def _varint(page: bytes, at: int) -> tuple[int, int]:
    """Return one of SQLite's numbers, and the position after it."""
    value = 0
    for end, byte in enumerate(page[at : at + 8], at + 1):
        value = value << 7 | byte & 0x7F
        if not byte & 0x80:
            return value, end
    return value << 8 | int.from_bytes(page[at + 8 : at + 9]), at + 9
