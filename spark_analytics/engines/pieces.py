"""The input of a micro-batch: a list of byte ranges of trace files, stored as one JSON object a line."""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.files.bounded_files import STATE_FILE_BYTES_MAX, read_bytes
from dep2p.base.files.whole_file import replace_whole_file
from dep2p.traces.files import trace_sizes

PIECE_DDL: Final = "path STRING, start BIGINT, `end` BIGINT"
_TASK_BYTES_MIN: Final = 256 << 10
"""Bytes of trace files that are worth a task of their own."""


class FilePiece(NamedTuple):
    """The frames of a file that end after byte ``start`` and up to byte ``end``. ``start`` is None for a new file."""

    path: str
    start: int | None
    end: int

    @property
    def size_bytes(self) -> int:
        """The length of the range."""
        return self.end - (self.start or 0)


def local_sizes(places: Iterable[str]) -> dict[str, int]:
    """Return the size of each trace file in these directories, by absolute path. Raises ``OSError``."""
    return trace_sizes(Path(os.path.abspath(place)) for place in places)


def whole_files(sizes: Mapping[str, int]) -> list[FilePiece]:
    """Return a piece for each of these files."""
    return [FilePiece(path, None, size) for path, size in sizes.items()]


def tasks_of(pieces: Sequence[FilePiece], slots: int, task_bytes: int) -> list[list[FilePiece]]:
    """Divide pieces into tasks of up to about ``task_bytes``, so that each of ``slots`` cores gets as many."""
    total_bytes = sum(piece.size_bytes for piece in pieces)
    rounds = total_bytes // (task_bytes * slots) + 1
    share_bytes = min(task_bytes, max(_TASK_BYTES_MIN, total_bytes // (rounds * slots) + 1))
    tasks: dict[int, list[FilePiece]] = {}
    before_bytes = 0
    for piece in pieces:
        tasks.setdefault(before_bytes // share_bytes, []).append(piece)
        before_bytes += piece.size_bytes
    return list(tasks.values())


def write_pieces(path: Path, pieces: Iterable[FilePiece]) -> None:
    """Store a list atomically and durably. Raises ``OSError``."""
    replace_whole_file(path, "".join(json.dumps(piece._asdict()) + "\n" for piece in pieces).encode())


def read_pieces(path: Path) -> list[FilePiece]:
    """Read a stored list. Raises ``OSError``, also for a damaged file."""
    try:
        return [FilePiece(**json.loads(line)) for line in read_bytes(path, STATE_FILE_BYTES_MAX).splitlines()]
    except ValueError, TypeError, RecursionError:
        raise OSError(f"{path} is damaged: remove it, and the follower rebuilds it from the table") from None
