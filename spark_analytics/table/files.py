"""Changes to a table's files that neither a reader nor a crash sees half done. All raise ``OSError``."""

import contextlib
import ctypes
import os
import shutil
import time
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from dep2p.base.files.presence import exists
from dep2p.spark_analytics.engines.compact import sync

LISTING_S: Final = 0.5
"""How long a replaced directory keeps its files. A reader that has just opened it must not find it empty."""
_AT_FDCWD: Final = -100
_EXCHANGE: Final = 2
"""RENAME_EXCHANGE of Linux, and RENAME_SWAP of macOS."""


def files_in(directory: Path) -> list[Path]:
    """Return the files below a directory, without hidden ones."""
    return sorted(Path(parent, name) for parent, _, names in os.walk(directory) for name in names if name[0] != ".")


def link_or_copy(source: Path, target: Path) -> None:
    """Give a file a second name; where that is impossible, make a copy that appears whole."""
    try:
        os.link(source, target)
    except FileExistsError:
        pass
    except OSError:
        hidden = target.with_name(f".{uuid.uuid4().hex}")
        shutil.copy2(source, hidden)
        sync(hidden)
        os.replace(hidden, target)


def mirror(
    files: Iterable[Path], source: Path, target: Path, link: Callable[[Path, Path], None] = link_or_copy
) -> None:
    """Link files below ``source`` durably to the same names below ``target``, unless they are there."""
    changed: set[Path] = set()
    for file in files:
        name = file.relative_to(source)
        if not exists(target / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            link(file, target / name)
            changed.update((target / parent for parent in name.parents), [target.parent])
    for directory in changed:
        sync(directory)


def remove_tree(path: Path) -> None:
    """Remove a directory if it exists."""
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(path)


def exchange(one: Path, other: Path) -> bool:
    """Swap two directories atomically. Return False where that fails, as on NFS."""
    library, first, second = ctypes.CDLL(None), bytes(one), bytes(other)
    if hasattr(library, "renameat2"):
        return not library.renameat2(_AT_FDCWD, first, _AT_FDCWD, second, _EXCHANGE)
    return hasattr(library, "renamex_np") and not library.renamex_np(first, second, _EXCHANGE)


class TableScratch:
    """A directory beside a table, in which its writer prepares replacements for the table or for its batches."""

    def __init__(self, table: Path) -> None:
        """Undo a replacement that a crash has interrupted."""
        self._table = table.resolve()
        self._root = self._table.with_name(f".{self._table.name}-scratch")
        self._aside = self._root / "aside"
        self._used_until_s = 0.0
        self.clear()

    def new(self) -> Path:
        """Make an empty directory."""
        path = self._root / uuid.uuid4().hex
        path.mkdir(parents=True)
        return path

    def replace(self, target: Path, new: Path) -> None:
        """Put a directory of `new` in the place of the table or of a batch."""
        target = target.resolve()
        for path in (*new.rglob("*"), new):
            sync(path)
        with contextlib.suppress(OSError):  # a file system without modes
            shutil.copymode(target, new)
        if not exchange(new, target):
            self._aside.mkdir(exist_ok=True)
            os.rename(target, self._aside / target.name)
            os.rename(new, target)
            os.rename(self._aside / target.name, new)
        sync(target.parent)
        self._used_until_s = time.monotonic() + LISTING_S

    def clear(self) -> None:
        """Remove what was replaced or left unfinished."""
        for old in list(self._aside.glob("*")):
            target = self._table if old.name == self._table.name else self._table / old.name
            if not exists(target):
                os.rename(old, target)
        if (wait_s := self._used_until_s - time.monotonic()) > 0:
            time.sleep(wait_s)
        remove_tree(self._root)
