"""Replaces a file so that a reader or a crash finds the old content or the new."""

import os
from pathlib import Path

from dep2p.base.seams import entropy
from dep2p.base.system.files import open_descriptor, replace_file, sync_directory


def replace_whole_file(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Write ``content``, and return when it is on disk. The umask reduces ``mode``. Blocks. Raises ``OSError``."""
    temporary = path.with_name(f".{path.name}.{entropy.token_bytes(6).hex()}.tmp")
    descriptor = open_descriptor(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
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
