"""What `test_full_disk.py` shares with other tests."""

import contextlib
import os
from pathlib import Path


def fill(disk: Path) -> None:
    """Take every free byte, as another program does."""
    with (disk / "other").open("ab", buffering=0) as other, contextlib.suppress(OSError):
        while True:
            other.write(bytes(65_536))
    assert os.statvfs(disk).f_bavail == 0
