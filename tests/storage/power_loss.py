"""Tells what a power loss could undo in a folder, from the calls of ``os.fsync``. It misses SQLite's own syncs."""

import os
import stat
from contextlib import contextmanager
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import pytest


class Unsynced(NamedTuple):
    """The paths whose content is not on disk, and those whose creation, replacement or removal is not."""

    contents: set[str]
    names: set[str]

    def matching(self, pattern):
        return {each for each in self.contents | self.names if fnmatch(each, pattern)}


class Renaming(NamedTuple):
    """A rename or a new link, with the state just before it."""

    target: str
    was_source_synced: bool
    unsynced: Unsynced


class WatchedDisk:
    """A folder that was wholly on disk at the start."""

    def __init__(self, root):
        self._root = root
        self._synced = {}
        self.renamings = []
        for each in (root, *root.rglob("*")):
            self.note_sync(each)

    def note_sync(self, file):
        self._synced[_identity(file)] = _state(file)

    def note_renaming(self, source, target):
        is_synced = all(map(self._is_synced, (source, *source.rglob("*"))))
        self.renamings.append(Renaming(self._name(target), is_synced, self.unsynced()))

    def renaming_to(self, pattern):
        """Return the first renaming to such a path."""
        return next(each for each in self.renamings if fnmatch(each.target, pattern))

    def unsynced(self):
        found = Unsynced(set(), set())
        for path in (self._root, *self._root.rglob("*")):
            if path.is_dir():
                changed = _state(path) ^ self._synced.get(_identity(path), set())
                found.names.update(self._name(path / name) for name, _inode in changed)
            elif not self._is_synced(path):
                found.contents.add(self._name(path))
        return found

    def _is_synced(self, path):
        return self._synced.get(_identity(path)) == _state(path)

    def _name(self, path):
        return os.path.relpath(path, self._root)


def _identity(file):
    status = os.stat(file)
    return status.st_ino, stat.S_ISDIR(status.st_mode)


def _state(file):
    """A file is not read, because closing it would release SQLite's locks."""
    status = os.stat(file)
    if stat.S_ISDIR(status.st_mode):
        return {(each.name, each.inode()) for each in os.scandir(file)}
    return status.st_size, status.st_mtime_ns


@contextmanager
def watching(root):
    """Yield the `WatchedDisk` of a folder."""
    disk = WatchedDisk(root)

    def noting(rename):
        def noted(source, target, **options):
            folder = f"/dev/fd/{options['src_dir_fd']}" if options.get("src_dir_fd") else ""
            if (path := Path(folder, source)).exists():
                disk.note_renaming(path, target)
            rename(source, target, **options)

        return noted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", disk.note_sync)
        for name in ("rename", "replace", "link"):
            patch.setattr(os, name, noting(getattr(os, name)))
        yield disk
