"""Finds the places of silver that make up a table: one ``--silver`` directory, or the batches of a follower."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.formats import TRACE_TABLE, LaterReleaseError
from dep2p.base.files.presence import is_dir
from dep2p.base.files.whole_file import replace_whole_file
from dep2p.spark_analytics.ingest.silver import GLOB
from dep2p.spark_analytics.request import InputError

CHECKPOINT: Final = "checkpoint"
SILVER: Final = "silver"
LOCK: Final = ".lock"
_VERSION: Final = ".version"


class _TableMark(msgspec.Struct):
    version: int
    oldest_reader: str | None = None


def table_root(path: str) -> str:
    """Return the table at a local path, which may be the ``--out`` of a follower. Raises `InputError`."""
    root = Path(os.path.abspath(path))
    if not is_dir(root):
        raise InputError(f"no trace table at {path}: there is no such directory")
    root = root / SILVER if is_dir(root / SILVER) else root
    has_version(root)
    visible = [entry.name for entry in root.iterdir() if not entry.name.startswith((".", "_"))]
    if visible and not any(name.startswith(("part=", "batch=")) for name in visible):
        found = "holds trace files, not a table" if any(root.rglob(GLOB)) else "holds no trace table"
        raise InputError(
            f"{path} {found}: create one with `dep2p trace analyze TRACES --silver TABLE`, or give the --out of "
            "`dep2p trace pipeline`"
        )
    return str(root)


def places_in(root: str) -> list[str]:
    """Return the batches of a local table, or the table itself if it has none."""
    return sorted(map(str, Path(root).glob("batch=*"))) or [root]


def has_version(table: Path) -> bool:
    """Whether a table has a version, as a pipeline's has from 0.4.0 on. Raises `InputError` for a later one."""
    try:
        mark = msgspec.json.decode(read_bytes(table / _VERSION), type=_TableMark)
        TRACE_TABLE.check(table, mark.version, mark.oldest_reader)
    except FileNotFoundError, NotADirectoryError:
        return False
    except LaterReleaseError as error:
        raise InputError(str(error)) from None
    except ValueError, RecursionError:
        raise InputError(f"{table / _VERSION} is damaged: restore it. This release writes {_mark().decode()}") from None
    return True


def mark_version(table: Path) -> None:
    """Give a new table its lock and its version. Raises ``OSError``."""
    (table / LOCK).touch()
    replace_whole_file(table / _VERSION, _mark())


def _mark() -> bytes:
    return msgspec.json.encode(_TableMark(TRACE_TABLE.version, TRACE_TABLE.oldest_reader))


def is_managed(table: Path) -> bool:
    """Whether a pipeline may compact this table; a copy without the checkpoint stays as it is."""
    return table.name == SILVER and is_dir(table.with_name(CHECKPOINT)) and has_version(table)


def batch_place(out: Path, number: int) -> str:
    """Return the directory of a batch of a follower's table."""
    return str(out / SILVER / f"batch={number}")


def committed(out: Path) -> list[int]:
    """Return the numbers of the batches in a follower's table."""
    numbers = (path.name.removeprefix("batch=") for path in (out / SILVER).glob("batch=*"))
    return sorted(int(number) for number in numbers if number.isdecimal())


def check_batches(out: Path, written: Iterable[int]) -> None:
    """Raise `InputError` when one of the batches that a follower has written was removed."""
    if gone := set(written) - set(committed(out)):
        raise InputError(
            f"{batch_place(out, min(gone))} is gone, though it was made by {out / CHECKPOINT}: remove "
            f"{out / CHECKPOINT} and {out / SILVER} to read all files again, or make an empty directory of that name "
            "to continue without its events"
        )
