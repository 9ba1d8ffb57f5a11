"""What differs between SQL servers. Shared statements are written for PostgreSQL, with ``{s}.`` before each table."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, LiteralString, Protocol, TypeVar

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


Db = TypeVar("Db", bound=StoreConnection)
_Db_contra = TypeVar("_Db_contra", bound=StoreConnection, contravariant=True)


class SqlDialect(Protocol[_Db_contra]):
    """The tables of one store on one kind of server. Every method blocks, and raises the errors of its driver."""

    place: str
    """The server and the tables, human-readable."""
    stored_format: StoredFormat
    """The format that this release writes."""
    local_settings: LiteralString
    """A condition for each statement on the owner's row, which sets ``lock_ms``, ``idle_ms`` and ``sync``."""

    def rows(self, db: _Db_contra, query: LiteralString, values: Values = ()) -> list[SqlRow]:
        """Run a query."""
        ...

    def change(self, db: _Db_contra, query: LiteralString, values: Values = ()) -> int:
        """Run a statement; return how many rows it matched."""
        ...

    def change_each(self, db: _Db_contra, query: LiteralString, rows: Sequence[Values]) -> None:
        """Run a statement for each row of values."""
        ...

    def transaction(self, db: _Db_contra, *, is_trial: bool = False) -> AbstractContextManager[object]:
        """Commit at the end of the block; roll back after an error, and after a trial."""
        ...

    def prepare(self, db: _Db_contra) -> None:
        """Create or convert the tables. Raises LaterReleaseError, StoreLockedError."""
        ...

    def size_bytes(self, db: _Db_contra) -> int:
        """Return the size of the tables."""
        ...

    def read_owner(self, db: _Db_contra) -> StoreOwner:
        """Return the present owner."""
        ...

    def raise_epoch(self, db: _Db_contra, holder: str) -> tuple[int, int]:
        """End the present term. Returns the new epoch, and the last batch that was written before it."""
        ...

    def end_stalled(self, db: _Db_contra) -> None:
        """End the sessions that hold the owner's row and wait for a client that is gone, where the server needs it."""
        ...

    def add_messages(self, db: _Db_contra, rows: Sequence[PackedRow]) -> None:
        """Insert messages. Raises StoreError for one that the server cannot take."""
        ...

    def remove_messages(self, db: _Db_contra, partition: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Delete the messages in these inclusive ranges, and subtract them from the partition's counts."""
        ...

    def trim(self, db: _Db_contra, partition: int, up_to: int, items_max: int) -> tuple[int, int | None]:
        """Mark a partition as trimmed, forget the gaps that this passes, and delete at most ``items_max`` messages.

        Returns how many were deleted, and the number up to which none is left; None if there were none.
        """
        ...
