"""Notices that an open SQLite file was deleted or replaced, since SQLite goes on committing to it without an error.

The open file is then the only copy. So the node keeps running, and refuses only new messages.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

from dep2p.base.seams import time
from dep2p.base.system.files import open_descriptor
from dep2p.control.losses import DataLoss
from dep2p.errors import StoreError
from dep2p.storage.losses import OnLoss

_CHECK_S: Final = 1.0
"""Seconds between two checks. Each releases the GIL, which would slow down every commit."""


class DeletionWatch:
    """Watches one open file. ``what``: the store's messages, as users call them."""

    def __init__(self, path: Path, what: str, on_loss: OnLoss) -> None:
        self._path = path
        self._what = what
        self._on_loss = on_loss
        self._is_deleted = False
        self._checked_s = time.monotonic()
        self._descriptor: int | None = None
        with contextlib.suppress(OSError):
            self._descriptor = open_descriptor(path, os.O_RDONLY)
        self._has_link_count = bool(self._links())
        """Some file systems report no links for any file."""

    def _links(self) -> int | None:
        try:
            return None if self._descriptor is None else os.fstat(self._descriptor).st_nlink
        except OSError:  # the commit reports a failing disk
            return None

    def check(self, *, has_messages: bool) -> None:
        """Call it before a commit. Reports a deleted file once, and raises StoreError for new messages."""
        now_s = time.monotonic()
        if self._has_link_count and not self._is_deleted and now_s >= self._checked_s + _CHECK_S:
            self._checked_s, self._is_deleted = now_s, self._links() == 0
            if self._is_deleted:
                cause = "the file was deleted or replaced while in use, and its contents last only until the node stops"
                self._on_loss(DataLoss(place=str(self._path), what=self._what, cause=cause, count=None))
        if self._is_deleted and has_messages:
            raise StoreError(
                f"{self._path} was deleted or replaced while in use, so new messages are refused. The stored ones are "
                "still delivered, but are lost when the node stops: let them drain, then restart it"
            )

    def close(self) -> None:
        """Call it after the connection is closed: closing any descriptor of a file ends the process's locks on it."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)
