"""Copies of the embedded store, made while its queues work."""

import shutil
from functools import partial
from pathlib import Path
from typing import BinaryIO

import trio

from dep2p.control_api.queues import BackupSummary
from dep2p.errors import StoreError, StoreFullError, StoreLockedError
from dep2p.queues.broker.engine import QueueEngine
from dep2p.storage.sqlite.backup import complete, partial_file
from dep2p.storage.sqlite.integrity import staged_backup_of
from dep2p.storage.sqlite.store import SqliteStore


async def write_backup(engine: QueueEngine, path: Path) -> BackupSummary:
    """Write a checked copy into a new file. Raises StoreError, ``OSError``."""
    store = _embedded(engine)
    with partial_file(path) as target:
        await _copy(engine, store, target)
        return await trio.to_thread.run_sync(complete, target, path)


async def stage_backup(engine: QueueEngine) -> BinaryIO:
    """Return a copy as an open file without a name, for a reader that checks it. Raises StoreError."""
    store = _embedded(engine)
    target = staged_backup_of(store.path)
    try:
        target.touch(0o600, exist_ok=False)
    except FileExistsError:
        raise StoreLockedError("another backup of the queues is being made: try again when it has ended") from None
    except OSError as error:
        raise StoreError(f"cannot make {target}: {error.strerror}. Check the disk") from None
    try:
        await _copy(engine, store, target)
        return target.open("rb")
    finally:
        target.unlink(missing_ok=True)


async def _copy(engine: QueueEngine, store: SqliteStore, target: Path) -> None:
    needed, free = store.statistics().bytes_on_disk, shutil.disk_usage(target.parent).free
    if needed > free:  # the attempt would fill the disk, and publishes would be refused
        raise StoreFullError(
            f"a backup needs {needed:,} bytes in {target.parent}, and {free:,} are free: free some, or use "
            "`dep2p queue export`, which needs none"
        )
    await engine.commits.read_in_steps(partial(store.copy_to, target))


def _embedded(engine: QueueEngine) -> SqliteStore:
    if not isinstance(engine.store, SqliteStore):
        raise StoreError(
            f"the queues are in {engine.store.location}, not in a file: use the server's own backup (pg_dump, BGSAVE), "
            "or `dep2p queue export`"
        )
    return engine.store
