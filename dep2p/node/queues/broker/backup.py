"""Copies of the embedded store, made while its queues work."""

from pathlib import Path
from typing import BinaryIO

from dep2p.base.seams import threads
from dep2p.control.queues import BackupSummary
from dep2p.errors import StoreError
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.storage.sqlite.backup import complete, partial_file
from dep2p.storage.sqlite.live_copy import copy_live, stage_copy
from dep2p.storage.sqlite.store import SqliteStore


async def write_backup(engine: QueueEngine, path: Path) -> BackupSummary:
    """Write a checked copy into a new file. Raises StoreError, ``OSError``."""
    store = _embedded(engine)
    with partial_file(path) as target:
        await copy_live(store, engine.commits.read_in_steps, target)
        return await threads.run_sync(complete, target, path)


async def stage_backup(engine: QueueEngine, folder: Path | None = None) -> BinaryIO:
    """Return a copy as an open file without a name, for a reader that checks it. Raises StoreError."""
    return await stage_copy(_embedded(engine), engine.commits.read_in_steps, folder)


def _embedded(engine: QueueEngine) -> SqliteStore:
    if not isinstance(engine.store, SqliteStore):
        raise StoreError(
            f"the queues are in {engine.store.location}, not in a file: use the server's own backup (pg_dump, "
            "mysqldump, BGSAVE), or `dep2p queue export`"
        )
    return engine.store
