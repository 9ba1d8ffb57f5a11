"""Tells whether a file is there, and raises ``OSError`` where that cannot be known.

`Path.exists`, `is_file` and `is_dir` also return False inside a folder that may not be entered.
A caller would then report stored data as missing, or start without it.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
_ABSENT_WINERRORS: Final = (21, 123, 1921)
"""A drive that is not ready, an invalid name, and a loop of links."""


def exists(path: Path) -> bool:
    """Whether the path leads to anything."""
    return _mode_of(path) is not None


def is_file(path: Path) -> bool:
    """Whether the path leads to a regular file."""
    mode = _mode_of(path)
    return mode is not None and stat.S_ISREG(mode)


def is_dir(path: Path) -> bool:
    """Whether the path leads to a folder."""
    mode = _mode_of(path)
    return mode is not None and stat.S_ISDIR(mode)


def _mode_of(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # a name that no file can have
        return None
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS or getattr(error, "winerror", None) in _ABSENT_WINERRORS:
            return None
        raise
