"""Faults of trace files. The driver only lists them; workers find the faults of contents while they decode."""

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from dep2p.base.files.presence import exists
from dep2p.traces.files import files_below, parse_file_name


@dataclass(frozen=True, slots=True)
class FileError:
    """``kind``: ``cut``, ``damaged``, ``foreign-name``, ``foreign-columns``, ``empty-file``, ``unreadable``,
    ``repacked`` or ``unfinished``. ``is_lost``: no event of the file counts."""

    path: str
    kind: str
    text: str
    is_lost: bool = False


def unfinished_files(places: Iterable[Path]) -> list[FileError]:
    """Name the files that a node still writes or that a killed node left, and links that lead to no file."""
    return unfinished_among(sorted(path for place in places for path in files_below(place)))


def unfinished_among(paths: Iterable[Path]) -> list[FileError]:
    """Return the `unfinished_files` among these paths."""
    advice = (
        "is incomplete and was skipped: complete it with `dep2p trace stop`, "
        "or with `dep2p trace salvage` if the node was killed"
    )
    found: list[FileError] = []
    for path in paths:
        if path.name.startswith("."):
            found.append(FileError(str(path), "unfinished", f"{path} {advice}", is_lost=True))
        elif path.is_symlink() and not exists(path):
            found.append(FileError(str(path), "unreadable", f"{path} is a broken symbolic link", is_lost=True))
    return found


def repacked_errors(paths: Iterable[Path | str]) -> list[FileError]:
    """Name files that are left out because they were unpacked, or packed in another way."""
    advice = "was left out, since only *.ndjson.zst is read: use the original, or pack its plain lines with `zstd`"
    return [FileError(path, "repacked", f"{path} {advice}", is_lost=True) for path in sorted({*map(str, paths)})]


def listing_errors(paths: Iterable[Path]) -> list[FileError]:
    """Name the files with foreign names, and the empty ones, which Spark gives to no worker."""
    found: list[FileError] = []
    for path in paths:
        if parse_file_name(path.name) is None:
            text = f"{path} is not named <node>-<start>-<number>: its run is not known"
            found.append(FileError(str(path), "foreign-name", text))
        with contextlib.suppress(OSError):  # a worker names a file that it cannot read
            if not path.stat().st_size:
                found.append(FileError(str(path), "empty-file", f"{path} is empty", is_lost=True))
    return found
