"""Replaces a file that only its owner reads, so that a crash leaves the old content or the new."""

import os
from pathlib import Path

from dep2p.base.seams import entropy
from dep2p.base.system.files import open_descriptor, replace_file, sync_directory


def replace_private_file(path: Path, content: bytes) -> None:
    """Write ``content`` with mode 0600, and return when it is on disk. Blocks. Raises ``OSError``."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    temporary = path.with_name(f".{path.name}.{entropy.token_bytes(6).hex()}.tmp")
    descriptor = open_descriptor(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        replace_file(temporary, path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
