"""Which files of a data directory are the node's state, and the lock that keeps its daemon away."""

import contextlib
import os
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final

from dep2p.base.files.presence import exists
from dep2p.base.system.files import is_plain_name, open_descriptor
from dep2p.base.system.locks import lock_database, lock_file
from dep2p.config.node_record import KEY, LOCK, OUTBOX, QUEUES, RECORD, STAGED
from dep2p.errors import StoreError, StoreLockedError
from dep2p.storage.kinds import MQTT_STORE

RESTORING: Final = "restore.incomplete"
"""Exists while a restore exchanges the files. A daemon does not start then."""

_STAYS: Final = (
    LOCK, RESTORING, STAGED, "*.sock", "*.log", "*.log.*", "*.tar", "trace", "lost+found", "replaced-*", ".*",
)  # fmt: skip
"""Neither copied by a backup, nor replaced by a restore."""
_LEFTOVERS: Final = (
    "dashboard.json", "*-spare", "*-held", "*-backup", "*.kept", "*.new", "*.corrupt", "*.damaged-*", "*.format-*",
    "*.replaced-*",
)  # fmt: skip
"""Not copied by a backup: logins of browsers, temporary files, and copies that were set aside."""
MQTT_STORES: Final = MQTT_STORE.file
_DEPTH_MAX: Final = 4
_NAME_BYTES_MAX: Final = 255


def mqtt_stores(data_dir: Path) -> dict[str, Path]:
    """Return the files with MQTT sessions, by their names in a backup."""
    found = {each.relative_to(data_dir).as_posix(): each for each in sorted(data_dir.glob(MQTT_STORES))}
    return {name: path for name, path in found.items() if is_state(name)}


def is_locked(store: Path) -> bool:
    """Whether another process has a SQLite store open. Raises ``OSError``."""
    with contextlib.suppress(FileNotFoundError), store.open("rb") as file:
        try:
            lock_database(file.fileno(), shared=True)
        except BlockingIOError:
            return True
    return False


def stays(name: str) -> bool:
    """Whether a restore leaves this entry of the data directory where it is."""
    return any(fnmatchcase(name, pattern) for pattern in _STAYS)


def is_state(name: str) -> bool:
    """Whether a backup may hold a file with this relative path. No such path leads out of the directory."""
    parts = name.split("/")
    return (
        name.isprintable()
        and "\\" not in name
        and len(parts) <= _DEPTH_MAX
        and all(0 < len(part.encode()) <= _NAME_BYTES_MAX and not part.startswith(".") for part in parts)
        and all(map(is_plain_name, parts))
        and not stays(parts[0])
        and (name.endswith(".realm") or not any(fnmatchcase(parts[-1], pattern) for pattern in _LEFTOVERS))
    )


def state_files(data_dir: Path) -> list[str]:
    """Return the relative paths of the node's state. Links are followed. Raises ``OSError``."""

    def below(folder: PurePosixPath) -> Generator[str]:
        for entry in sorted((data_dir / folder).iterdir()):
            name = folder / entry.name
            if is_state(str(name)):
                yield from below(name) if entry.is_dir() else [str(name)] if entry.is_file() else []

    return list(below(PurePosixPath()))


def require_data_dir(path: Path) -> None:
    """Raise StoreError unless a node has used this directory."""
    if not any(exists(path / name) for name in (KEY, LOCK, OUTBOX, QUEUES, RECORD, "realms", "config.toml")):
        raise StoreError(f"{path} is not a dep2p data directory: it contains no dep2p files. Check --data-dir")


def require_restored(data_dir: Path) -> None:
    """Raise StoreError if a restore was interrupted, and left files of two states."""
    if exists(data_dir / RESTORING):
        raise StoreError(f"a restore of {data_dir} was interrupted: run `dep2p restore` again")


@contextlib.contextmanager
def unused(data_dir: Path, *elsewhere: Path) -> Generator[None]:
    """Keep a daemon from starting on the directory. Raises StoreLockedError if a node uses it, ``OSError``.

    ``elsewhere`` are its stores at other places. No node of this process may use them: closing a file would release
    that node's locks.
    """
    with contextlib.ExitStack() as stack:
        try:
            with contextlib.suppress(FileNotFoundError):
                lock_file(stack.enter_context((data_dir / LOCK).open("rb")).fileno(), wait=False)
            # A node inside a program holds only the locks of SQLite.
            is_running = any(map(is_locked, (data_dir / OUTBOX, data_dir / QUEUES, *elsewhere)))
        except BlockingIOError:
            is_running = True
        if is_running:
            raise StoreLockedError(f"a node is running on {data_dir}: stop it first")
        yield


def create_private(path: Path) -> int:
    """Create a file of mode 0600, in folders of mode 0700, and return its descriptor. Raises ``OSError``."""
    for folder in reversed([each for each in path.parents if not exists(each)]):
        folder.mkdir(mode=0o700)
    return open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
