"""Which parts of a new file a receiver can take from what it holds (docs/spec/file-transfer.md). Pure.

Both sides cut their file where its content says, so an insertion moves only the cuts next to it. The sender lists its
blocks, the receiver looks each up among its own, and the gaps that remain are all that travels:

    new file    | A | B | X | C | D | Y |
    old file    | A | B | C | D |
    plan        keep A B, gap, keep C D, gap

Nothing here knows a stream or a transfer.
"""

import hashlib
import struct
from collections.abc import Iterable, Iterator, Mapping
from math import isqrt
from typing import Final, NamedTuple

lazy from pyfastcdc import FastCDC

from dep2p.errors import ProtocolError

DELTA_BYTES_MIN: Final = 16_384
"""A smaller file travels whole: its list and the further round trip would cost about as much."""
BLOCK_BYTES_MIN: Final = 2_048
BLOCK_BYTES_MAX: Final = 4 << 20
BLOCKS_MAX: Final = 1 << 18
"""The blocks of an old file that a receiver keeps in memory, and the runs of a plan. Blocks grow with the file, so
this suffices for a terabyte. What lies beyond it travels."""
_BLOCK: Final = struct.Struct(">16sI")
"""How a list names a block: the beginning of its SHA-256, and its length."""
BLOCK_NAME_BYTES: Final = _BLOCK.size
_GAP: Final = struct.Struct(">QQ")
"""The offset and the length of bytes that must travel."""
LIST_BYTES_MAX: Final = 4_000
"""Lists of blocks and of gaps travel in pieces of this size, which holds a whole number of either."""


def block_bytes_for(size_bytes: int) -> int:
    """Return the usual size of a file's blocks. Near the square root, the list costs as much as a few dozen changes."""
    wanted = max(isqrt(size_bytes), 2 * size_bytes // BLOCKS_MAX, BLOCK_BYTES_MIN)
    return min(1 << (wanted.bit_length() - 1), BLOCK_BYTES_MAX)


def cut(pieces: Iterable[bytes], block_bytes: int) -> Iterator[list[bytes]]:
    """Cut some content into blocks, and yield their names as it is read. How it comes in pieces changes no cut."""
    cutter, rest = FastCDC(block_bytes), b""
    for piece in pieces:
        blocks = [each.data for each in cutter.cut_buf(rest + piece)]
        rest = bytes(blocks.pop()) if blocks else b""  # the end of a piece is no cut
        yield [block_name(each) for each in blocks]
    if rest:
        yield [block_name(rest)]


def block_name(content: bytes | memoryview) -> bytes:
    """Return what stands for a block in a list."""
    return _BLOCK.pack(hashlib.sha256(content).digest(), len(content))


def block_length(name: bytes) -> int:
    """Return the bytes of a named block."""
    return int.from_bytes(name[-4:])


def list_pieces(entries: Iterable[bytes]) -> list[bytes]:
    """Join the names of blocks, or gaps, into the pieces in which they travel."""
    listed = b"".join(entries)
    return [listed[at : at + LIST_BYTES_MAX] for at in range(0, len(listed), LIST_BYTES_MAX)]


class BlockRun(NamedTuple):
    """Bytes of the new file that the receiver holds at ``held_at``, or with None there, lacks."""

    held_at: int | None
    size_bytes: int


class BlockPlan:
    """How the bytes of a new file from ``start`` to ``end`` are put together, with at most about ``runs_max`` runs."""

    def __init__(self, start: int, end: int, runs_max: int = BLOCKS_MAX) -> None:
        self.start: int = start
        self.end: int = end
        self.runs: list[BlockRun] = []
        self.kept_bytes: int = 0
        self._listed_to = start
        self._runs_max = runs_max

    @property
    def is_complete(self) -> bool:
        """Whether the list has reached the file's end."""
        return self._listed_to == self.end

    def add(self, listed: bytes, held: Mapping[bytes, int]) -> None:
        """Take the next piece of the list. ``held`` has the offset of each block at hand. Raises ProtocolError."""
        if not listed or len(listed) % _BLOCK.size:
            raise ProtocolError("file transfer: a list has no whole number of blocks")
        for at in range(0, len(listed), _BLOCK.size):
            name = listed[at : at + _BLOCK.size]
            size_bytes = block_length(name)
            if not 0 < size_bytes <= self.end - self._listed_to:
                raise ProtocolError("file transfer: the listed blocks do not fit the file's size")
            self._listed_to += size_bytes
            self._append(held.get(name) if len(self.runs) < self._runs_max else None, size_bytes)

    def _append(self, held_at: int | None, size_bytes: int) -> None:
        self.kept_bytes += 0 if held_at is None else size_bytes
        last = self.runs[-1] if self.runs else None
        if last is not None and held_at == (None if last.held_at is None else last.held_at + last.size_bytes):
            self.runs[-1] = BlockRun(last.held_at, last.size_bytes + size_bytes)
        else:
            self.runs.append(BlockRun(held_at, size_bytes))

    def gaps(self) -> Iterator[bytes]:
        """Yield what the receiver asks for."""
        offset = self.start
        for held_at, size_bytes in self.runs:
            if held_at is None:
                yield _GAP.pack(offset, size_bytes)
            offset += size_bytes


class AskedGaps:
    """The sender's view of a plan: what it must send of the bytes from ``start`` to ``end``."""

    def __init__(self, start: int, end: int) -> None:
        self.gaps: list[tuple[int, int]] = []
        """The offset and the length of each, in order."""
        self.kept_bytes: int = end - start
        self._asked_to, self._end = start, end

    def add(self, asked: bytes) -> None:
        """Take the next piece of the receiver's list. Raises ProtocolError."""
        if len(asked) % _GAP.size or len(self.gaps) > BLOCKS_MAX:
            raise ProtocolError("file transfer: a list has no whole number of gaps, or too many")
        for offset, size_bytes in _GAP.iter_unpack(asked):
            if not self._asked_to <= offset < offset + size_bytes <= self._end:
                raise ProtocolError("file transfer: the receiver asks for bytes out of order, or beyond the file")
            self.gaps.append((offset, size_bytes))
            self.kept_bytes -= size_bytes
            self._asked_to = offset + size_bytes
