"""Notices that the app writes to another outbox than the one which its relay watches."""

import logging
import math
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Final
from urllib.parse import quote

from dep2p.base.seams import time
from dep2p.calls.app_outbox.connections import Rows

_LOOK_S: Final = 30.0
"""How often a relay looks for another schema's outbox, since the app's migration may come after its start."""
_MAY_BE_WRONG: Final = (
    """select 1 from {table}_relay where next = 1 and current_setting('search_path') = '"$user", public'"""
)
"""No row has passed through this outbox, and nobody has chosen its schema."""
_OTHER_SCHEMA: Final = """select relnamespace::regnamespace::text from pg_class
where relname = '{table}_relay' and oid <> to_regclass('{table}_relay') order by 1 limit 1"""


class AppOutboxFile:
    """The SQLite file of an outbox, which a restore or a reset may replace under its name."""

    def __init__(self, address: str) -> None:
        self._path = os.path.abspath(address)  # the program may change its directory
        self._opened: int | None = None

    def note_opening(self) -> None:
        """Call this before connecting, so that a file which comes in between counts as a new one."""
        self._opened = self._inode()

    def is_gone(self) -> bool:
        """Whether the file was deleted, so that connecting would create an empty one."""
        return self._opened is not None and self._inode() is None

    def is_replaced(self, table: str) -> bool:
        """Whether another file has the name, and has an outbox. Its restore or migration may still have to make one."""
        if self._inode() in (None, self._opened):
            return False
        try:
            with closing(sqlite3.connect(self._path, timeout=0)) as new:
                new.execute(f"select 1 from {table}, {table}_relay limit 0")
        except sqlite3.Error:
            return False
        return True

    def _inode(self) -> int | None:
        try:
            return os.stat(self._path).st_ino
        except OSError:
            return None


class OtherSchemas:
    """Warns once of an outbox in another schema of PostgreSQL. It may be a tenant's, so the relay does not move."""

    def __init__(self, table: str, logger: logging.Logger) -> None:
        self._table = table
        self._logger = logger
        self._look_at_s = -math.inf

    def look(self, run: Callable[[str], Rows]) -> None:
        """Call this when the outbox is empty."""
        if time.monotonic() < self._look_at_s:
            return
        self._look_at_s = time.monotonic() + _LOOK_S
        if not run(_MAY_BE_WRONG.format(table=self._table)):
            self._look_at_s = math.inf
        elif found := run(_OTHER_SCHEMA.format(table=self._table)):
            self._look_at_s, schema = math.inf, str(found[0][0])
            self._logger.warning(
                "the outbox %r was never used, and the schema %s has one too. If that is the app's, add "
                "?options=-csearch_path%%3D%s to the relay's address",
                self._table,
                schema,
                quote(schema, safe=""),
            )
