"""What `test_full_disk.py` shares with other tests."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest


@contextlib.contextmanager
def small_disk(folder, size_bytes):
    """Mount a file system of this size, or skip the test."""
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", folder]
    if (made := subprocess.run(command, capture_output=True, text=True)).returncode:
        pytest.skip(f"this user cannot mount a tmpfs: {made.stderr}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def fill(disk: Path) -> None:
    """Take every free byte, as another program does."""
    with (disk / "other").open("ab", buffering=0) as other, contextlib.suppress(OSError):
        while True:
            other.write(bytes(65_536))
    assert os.statvfs(disk).f_bavail == 0
