"""Keeps the files of fast tests in memory. Their stores sync thousands of times, and no such test cuts the power."""

import contextlib
import os
import shutil
import tempfile
from functools import cache
from pathlib import Path

_MEMORY_DISK = "/dev/shm"
_FREE_BYTES_MIN = 2 << 30
"""A container often has only 64 MB there."""


@cache
def has_memory_disk():
    if not os.access(_MEMORY_DISK, os.W_OK) or os.statvfs(_MEMORY_DISK).f_flag & os.ST_NOEXEC:
        return False
    return shutil.disk_usage(_MEMORY_DISK).free >= _FREE_BYTES_MIN


@contextlib.contextmanager
def folder_in_memory():
    with tempfile.TemporaryDirectory(prefix="dep2p-test-", dir=_MEMORY_DISK, ignore_cleanup_errors=True) as folder:
        yield Path(folder)
