"""Replaces a file that only its owner reads, so that a crash leaves the old content or the new."""

from pathlib import Path

from dep2p.base.files.whole_file import replace_whole_file


def replace_private_file(path: Path, content: bytes) -> None:
    """Write ``content`` with mode 0600, and return when it is on disk. Blocks. Raises ``OSError``."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_whole_file(path, content, 0o600)
