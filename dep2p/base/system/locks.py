"""Locks between processes. The system frees each when its process ends, however it ends."""

import contextlib
import os
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Final

from dep2p.base.system.process import IS_WINDOWS

if sys.platform == "win32":
    from dep2p.base.system import windows
else:
    import fcntl

_BEYOND_CONTENT: Final = (2**62, 1)
"""Offset and length of a lock on Windows, where others cannot read locked bytes."""
_SQLITE_LOCK_BYTES: Final = (2**30, 512)
"""https://www.sqlite.org/fileformat.html, "The Lock-Byte Page"."""


def lock_file(descriptor: int, *, wait: bool, shared: bool = False) -> None:
    """Lock a file until it is closed. Without ``wait``, raises ``BlockingIOError`` while another holds it."""
    if sys.platform == "win32":
        windows.lock(descriptor, *_BEYOND_CONTENT, wait=wait, shared=shared)
    else:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))


def unlock_file(descriptor: int) -> None:
    """End the lock of `lock_file`, also for the copies of the descriptor in forked processes."""
    if sys.platform != "win32":
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def lock_database(descriptor: int, *, shared: bool) -> None:
    """Take the lock that SQLite uses, until the file is closed. Raises ``BlockingIOError`` while another holds it."""
    if sys.platform == "win32":
        windows.lock(descriptor, *_SQLITE_LOCK_BYTES, wait=False, shared=shared)
    else:
        fcntl.lockf(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


@contextlib.contextmanager
def locked_directory(path: Path) -> Generator[None]:
    """Wait for a directory's lock, and hold it. Windows cannot open a directory, so a file in it has the lock."""
    descriptor = os.open(path / ".lock", os.O_RDWR | os.O_CREAT) if IS_WINDOWS else os.open(path, os.O_RDONLY)
    try:
        lock_file(descriptor, wait=True)
        yield
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def folder_in_use(path: Path) -> Generator[None]:
    """Keep `is_abandoned` false for a folder, without a file in it. Raises ``OSError``."""
    with contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            stack.callback(windows.close, windows.open_folder(str(path), to_delete=False))
        else:
            with contextlib.suppress(OSError):  # NFS cannot lock a folder, and then none counts as abandoned
                stack.enter_context(locked_directory(path))
        yield


def is_abandoned(path: Path) -> bool:
    """Whether the path is a folder for which surely no process is inside `folder_in_use`."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            windows.close(windows.open_folder(str(path), to_delete=True))
        else:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            lock_file(descriptor, wait=False)
        return True
    return False
