"""Owners and modes, and the one rule for secrets.

dep2p keeps its own files private. A group may have access to a secret that it is given, since that is how Kubernetes
volumes and Secrets, systemd's credentials and Debian's ssl-cert hand one over. No secret may be open to everyone.
"""

import os
import stat
import sys
from pathlib import Path
from typing import Final

from dep2p.base.system.files import where_supported
from dep2p.base.system.process import IS_WINDOWS

if sys.platform == "win32":
    from dep2p.base.system import windows

MOUNT_ADVICE: Final = "if its file system has no modes and owners, mount that with the options uid=USER,umask=077"


def is_own(status: os.stat_result) -> bool:
    """Whether a file belongs to this process's user. Windows reports no owner, and counts as yes."""
    if sys.platform == "win32":
        return True
    return status.st_uid == os.geteuid()


def is_open_to_others(mode: int) -> bool:
    """Whether a file's mode lets other users in. On Windows the mode says nothing: a user's profile is private."""
    return not IS_WINDOWS and bool(mode & 0o077)


def set_mode(file: Path | int, mode: int) -> None:
    """Set the mode of a path or an open file, where files have one. Raises ``OSError``."""
    if sys.platform != "win32":
        with where_supported():
            os.chmod(file, mode)


def give_to_owner(path: Path, like: Path) -> None:
    """Give a file the owner of another, when root acts for the daemon's user. Raises ``OSError``."""
    if sys.platform != "win32" and os.geteuid() == 0:
        owner = like.stat()
        with where_supported():
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def is_open_to_everyone(path: Path) -> bool:
    """Whether users beyond the owner and the group may read or change a file or folder. Raises ``OSError``."""
    mode = path.stat().st_mode
    if sys.platform == "win32":
        return windows.is_open_to_everyone(str(path))
    return bool(mode & 0o006)


def is_private(path: Path) -> bool:
    """Whether `make_private` would have nothing to do. Raises ``OSError``."""
    return not (is_open_to_others(path.stat().st_mode) or is_open_to_everyone(path))


def make_private(path: Path) -> None:
    """Close a file or folder to all but its owner, where the file system can. Raises ``OSError``."""
    if sys.platform == "win32":
        with where_supported():
            windows.make_private(str(path))
    else:
        set_mode(path, path.stat().st_mode & 0o700)


def exposure(path: Path, what: str) -> str:
    """Say how the secret ``what`` breaks the rule, with the remedy; "" if it does not. Raises ``OSError``."""
    if not is_open_to_everyone(path):
        return ""
    if IS_WINDOWS:
        return f"{what} {path} can be read by others: remove Everyone and Users from it under Properties, Security"
    return (
        f"{what} {path} can be read by others (mode {stat.S_IMODE(path.stat().st_mode):04o}): chmod 600 it, or give a "
        f"Kubernetes Secret defaultMode 0440; {MOUNT_ADVICE}"
    )


def is_group_volume(status: os.stat_result) -> bool:
    """Whether root has given a directory to a group of this process, as Kubernetes does for fsGroup."""
    if sys.platform == "win32":
        return False
    mode = status.st_mode
    is_for_all = mode & stat.S_IWOTH and not mode & stat.S_ISGID  # like /tmp, and unlike an emptyDir
    is_member = status.st_gid in (os.getegid(), *os.getgroups())
    return status.st_uid == 0 != os.geteuid() and is_member and mode & 0o070 == 0o070 and not is_for_all
