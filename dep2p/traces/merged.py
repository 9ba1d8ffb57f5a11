"""Reads a collector's pieces while it merges them. This file travels to Spark's workers by value.

A merge replaces a piece by itself and those that follow it, and then removes these. A reader therefore gets each byte
once if it drops covered pieces from its listing, reads no more of a piece than the listed size, and looks for a piece
that has gone in the one before it.
"""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

lazy from dep2p.traces.places import Place

_PIECE: Final = re.compile(r"(.+-\d{1,20}-\d{1,10})\.(\d{1,20})\.ndjson\.zst", re.DOTALL)


def is_piece(path: str) -> bool:
    """Whether this is the name of a collector's piece."""
    return _PIECE.fullmatch(path) is not None


def pieces_by_file(paths: Iterable[str]) -> Iterator[list[tuple[int, str]]]:
    """Yield the (offset, path) of the pieces that one folder has of one member's file, in order."""
    files: dict[str, list[tuple[int, str]]] = {}
    for found in filter(None, map(_PIECE.fullmatch, paths)):
        files.setdefault(found[1], []).append((int(found[2]), found[0]))
    return map(sorted, files.values())


def without_merged(sizes: Mapping[str, int]) -> dict[str, int]:
    """Return a listing without the pieces that lie within an earlier one."""
    kept = dict(sizes)
    for pieces in pieces_by_file(sizes):
        end = 0
        for offset, path in pieces:
            if offset < end and offset + sizes[path] <= end:
                del kept[path]
            end = max(end, offset + sizes[path])
    return kept


def read_piece(place: "Place", name: str) -> bytes:
    """Return a file, or else the rest of the piece that it was merged into. Raises ``OSError``."""
    try:
        return place.read(name)
    except FileNotFoundError:
        sizes = place.sizes(name.rpartition("/")[0]) if is_piece(name) else {}
        for earlier, skipped in _before(name, sizes):
            if skipped < sizes[earlier]:
                return place.read(earlier)[skipped:]
        raise


def read_local_piece(path: str, size_bytes: int) -> bytes:
    """Return the first bytes of a piece, also if it has been merged into another one. Raises ``OSError``."""
    try:
        return _read_range(path, 0, size_bytes)
    except FileNotFoundError:
        folder, name = os.path.split(os.path.abspath(path))
        for earlier, skipped in _before(name, os.listdir(folder)):
            if data := _read_range(os.path.join(folder, earlier), skipped, size_bytes):
                return data
        raise


def _before(path: str, others: Iterable[str]) -> list[tuple[str, int]]:
    """Return the earlier pieces of the same file, first to last, and by how many bytes each starts earlier."""
    own = _PIECE.fullmatch(path)
    if own is None:
        return []
    pieces = next(pieces_by_file(other for other in others if other.startswith(f"{own[1]}.")), None) or []
    return [(other, int(own[2]) - offset) for offset, other in pieces if offset < int(own[2])]


def _read_range(path: str, start: int, size_bytes: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(start)
        return file.read(size_bytes)
