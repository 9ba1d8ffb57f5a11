"""What differs between SQL servers. Shared statements are written for PostgreSQL, with ``{s}.`` before each table."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, LiteralString, Protocol

from dep2p.base.files.formats import StoredFormat
from dep2p.storage.compression import PackedRow
from dep2p.storage.shared_store import StoreOwner

Values = Sequence[object] | Mapping[str, object]
SqlRow = tuple[Any, ...]
TIMEOUT_S: Final = 30.0
"""Seconds without an answer after which a connection is replaced. It may be stuck although the server works."""


class StoreConnection(Protocol):
    """A connection that commits each statement outside a transaction."""

    @property
    def closed(self) -> bool:
        """Whether it was closed or lost."""
        ...

    def close(self) -> None:
        """Disconnect."""
        ...


class SqlDialect[Db: StoreConnection](Protocol):
    """The tables of one store on one kind of server. Every method blocks, and raises the errors of its driver."""

    place: str
    """The server and the tables, human-readable."""
    stored_format: StoredFormat
    """The format that this release writes."""
    local_settings: LiteralString
    """A condition for each statement on the owner's row, which sets ``lock_ms``, ``idle_ms`` and ``sync``."""

    def rows(self, db: Db, query: LiteralString, values: Values = ()) -> list[SqlRow]:
        """Run a query."""
        ...

    def change(self, db: Db, query: LiteralString, values: Values = ()) -> int:
        """Run a statement; return how many rows it matched."""
        ...

    def change_each(self, db: Db, query: LiteralString, rows: Sequence[Values]) -> None:
        """Run a statement for each row of values."""
        ...

    def transaction(self, db: Db, *, is_trial: bool = False) -> AbstractContextManager[object]:
        """Commit at the end of the block; roll back after an error, and after a trial."""
        ...

    def prepare(self, db: Db) -> None:
        """Create or convert the tables. Raises LaterReleaseError, StoreLockedError."""
        ...

    def size_bytes(self, db: Db) -> int:
        """Return the size of the tables."""
        ...

    def read_owner(self, db: Db) -> StoreOwner:
        """Return the present owner."""
        ...

    def raise_epoch(self, db: Db, holder: str) -> tuple[int, int]:
        """End the present term. Returns the new epoch, and the last batch that was written before it."""
        ...

    def end_stalled(self, db: Db) -> None:
        """End the sessions that hold the owner's row and wait for a client that is gone, where the server needs it."""
        ...

    def add_messages(self, db: Db, rows: Sequence[PackedRow]) -> None:
        """Insert messages. Raises StoreError for one that the server cannot take."""
        ...

    def remove_messages(self, db: Db, partition: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Delete the messages in these inclusive ranges, and subtract them from the partition's counts."""
        ...

    def trim(self, db: Db, partition: int, up_to: int, items_max: int) -> tuple[int, int | None]:
        """Mark a partition as trimmed, forget the gaps that this passes, and delete at most ``items_max`` messages.

        Returns how many were deleted, and the number up to which none is left; None if there were none.
        """
        ...
