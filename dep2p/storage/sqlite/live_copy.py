"""Copies of a store in a file, made while it goes on committing."""

import os
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol

from dep2p.base.files.presence import exists
from dep2p.base.system.files import open_descriptor
from dep2p.errors import StoreError, StoreFullError, StoreLockedError
from dep2p.storage.sqlite.integrity import files_of, staged_backup_of

InSteps = Callable[[Callable[[Callable[[], None]], None]], Awaitable[None]]
"""`GroupCommit.read_in_steps` of the store's writer."""


class CopiedStore(Protocol):
    """The queue store in SQLite, or the outbox."""

    path: Path

    def copy_to(self, target: Path, pause: Callable[[], None]) -> None: ...


async def copy_live(store: CopiedStore, in_steps: InSteps, target: Path) -> None:
    """Copy a store into an empty file. Raises StoreError."""
    needed = sum(each.stat().st_size for each in files_of(store.path) if exists(each))
    free = shutil.disk_usage(target.parent).free
    if needed > free:  # the attempt would fill the disk, and new messages would be refused
        raise StoreFullError(
            f"a backup needs {needed:,} bytes in {target.parent}, and {free:,} are free: free some space. For the "
            "queues, you can also set [node] backup_staging_dir to a folder on another disk, or use "
            "`dep2p queue export`, which needs none"
        )
    await in_steps(partial(store.copy_to, target))


async def stage_copy(store: CopiedStore, in_steps: InSteps, folder: Path | None = None) -> BinaryIO:
    """Return a copy as an open file without a name, for a reader that checks it. Raises StoreError."""
    target = staged_backup_of(store.path if folder is None else folder / store.path.name)
    try:
        target.touch(0o600, exist_ok=False)
    except FileExistsError:
        raise StoreLockedError(
            f"another backup of {store.path} is in progress: try again when it has finished"
        ) from None
    except OSError as error:
        raise StoreError(f"cannot create {target}: {error.strerror}. Check the disk") from None
    try:
        await copy_live(store, in_steps, target)
        return os.fdopen(open_descriptor(target, os.O_RDONLY), "rb")
    finally:
        target.unlink(missing_ok=True)
