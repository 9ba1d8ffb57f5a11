"""Chooses the folder for the files of simulations and fast tests, whose stores sync thousands of times."""

import os
import shutil
from typing import Final

_MEMORY_DISK: Final = "/dev/shm"
_FREE_BYTES_MIN: Final = 2 << 30
"""A container often has only 64 MB there."""


def memory_disk() -> str | None:
    """Return a folder in memory if it has enough room. For `tempfile`, None means the usual temporary folder."""
    if not os.access(_MEMORY_DISK, os.W_OK):
        return None
    return _MEMORY_DISK if shutil.disk_usage(_MEMORY_DISK).free >= _FREE_BYTES_MIN else None
