"""Every format that dep2p stores, and the check that refuses data of a later release.

To change a format, add the new release and version to its ``written_by``. Raise ``oldest_reader`` too, unless earlier
releases can read and write the new version without harm. The queue stores keep unknown columns, keys, and fields of a
queue, its options and its channels; a new field in limits, moves or schedules needs a new oldest reader.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from dep2p._version import __version__
from dep2p.errors import StoreError
from dep2p.errors.outside_text import printable

_RELEASE: Final = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})")


class LaterReleaseError(StoreError):
    """A later release of dep2p wrote this data, and this release cannot read it. Nothing was changed."""


class StoredFormat(NamedTuple):
    """One kind of stored data."""

    name: str
    """The file or the server, as users know it."""
    written_by: Mapping[str, int]
    """The version that each release writes, for the releases that changed it. Version 0 has no mark in the data."""
    oldest_reader: str
    """The oldest release that may open the current version."""

    @property
    def version(self) -> int:
        """The version that this release writes."""
        return max(self.written_by.values())

    def check(self, place: object, version: int, oldest_reader: str | None = None) -> None:
        """Raise `LaterReleaseError` unless this release may open the data at ``place``. Call it before any write.

        ``version`` and ``oldest_reader`` are what the data says of itself. A later version passes only if it names this
        release, or an earlier one, as a reader. The caller then leaves its version and its unknown fields as they are.
        """
        if version <= self.version:
            return
        needed = _numbers_of(oldest_reader or "")
        if needed and needed <= _numbers_of(__version__):
            return
        release = f"dep2p {printable(oldest_reader or '')} or later" if needed else "the release that wrote it"
        raise LaterReleaseError(
            f"{place} was written by a newer dep2p (format {version}; dep2p {__version__} reads up to {self.version}). "
            f"Nothing was changed. Install {release}, or restore the backup from before the upgrade"
        )

    def check_mark(self, place: object, text: str, prefix: str, oldest_reader: str | None = None) -> None:
        """As `check`, for a ``text`` that starts with ``prefix`` and its version. Any other text passes."""
        if found := re.match(rf"{re.escape(prefix)}(\d{{1,9}})", text, re.ASCII):
            self.check(place, int(found[1]), oldest_reader)


def _numbers_of(release: str) -> tuple[int, ...]:
    found = _RELEASE.match(release)
    return tuple(map(int, found.groups())) if found else ()


QUEUES_SQLITE: Final = StoredFormat("queues.sqlite", {"0.1.0": 4, "0.2.0": 5, "0.6.0": 6, "0.16.0": 7}, "0.16.0")
"""Only a file with a capture's history had version 6."""
QUEUES_POSTGRES: Final = StoredFormat("queues in PostgreSQL", {"0.1.0": 2, "0.3.0": 4, "0.16.0": 5}, "0.16.0")
QUEUES_MYSQL: Final = StoredFormat("queues in MySQL", {"0.3.0": 1, "0.16.0": 2}, "0.16.0")
QUEUES_REDIS: Final = StoredFormat("queues in Redis", {"0.1.0": 0, "0.3.0": 1, "0.16.0": 2}, "0.16.0")
STORE_SCHEMES: Final = ("postgresql", "postgres", "mysql", "mariadb", "redis", "rediss")
"""The schemes of the addresses of these servers."""

DELIVERY: Final = StoredFormat(
    "delivery.sqlite", {"0.1.0": 2, "0.2.0": 5, "0.3.0": 7, "0.5.0": 8, "0.6.0": 9, "0.7.0": 10, "0.17.0": 11}, "0.7.0"
)
MQTT_SESSIONS: Final = StoredFormat(
    "the records in mqtt/REALM.sqlite", {"0.4.0": 0, "0.5.0": 1, "0.6.0": 2, "0.16.0": 3}, "0.5.0"
)
RETAINED_VALUES: Final = StoredFormat("retained values", {"0.4.0": 0}, "0.4.0")
NAME_OWNERS: Final = StoredFormat("the owners of queue names and durable names", {"0.4.0": 0}, "0.4.0")
APP_OUTBOX: Final = StoredFormat("an app's outbox table", {"0.1.0": 0, "0.3.0": 1}, "0.2.0")

PEERS: Final = StoredFormat("peers.sqlite", {"0.1.0": 1}, "0.1.0")
NODE_KEY: Final = StoredFormat("node.key", {"0.1.0": 1}, "0.1.0")
NODE_RECORD: Final = StoredFormat("node.json", {"0.4.0": 1}, "0.4.0")
INVITE: Final = StoredFormat("an invite", {"0.1.0": 1, "0.2.0": 2}, "0.2.0")
REALM: Final = StoredFormat("a realm's secret file", {"0.1.0": 1, "0.2.0": 2}, "0.2.0")
MEMBERS: Final = StoredFormat("a realm's member records", {"0.1.0": 1, "0.2.0": 2}, "0.2.0")
ADDRESS_BOOK: Final = StoredFormat("a realm's address book", {"0.3.0": 1}, "0.3.0")
LEDGER: Final = StoredFormat("a realm's ledger", {"0.2.0": 2}, "0.2.0")
LEDGER_JOINS: Final = StoredFormat("a ledger's appended joins", {"0.4.0": 0}, "0.4.0")
TOKENS: Final = StoredFormat("tokens.json", {"0.2.0": 0}, "0.2.0")
BLOCKED: Final = StoredFormat("blocked.json", {"0.2.0": 0}, "0.2.0")
LOSSES: Final = StoredFormat("losses.json", {"0.3.0": 0}, "0.3.0")
DASHBOARD: Final = StoredFormat("dashboard.json", {"0.2.0": 0}, "0.2.0")
CONTEXTS: Final = StoredFormat("contexts.json", {"0.2.0": 1}, "0.2.0")
BACKUP: Final = StoredFormat("a backup of a node", {"0.3.0": 1}, "0.3.0")
UNREAD_FILES: Final = StoredFormat("an inbox's list of unread files", {"0.12.0": 1, "0.16.0": 2}, "0.16.0")
"""It is only read since 0.17.0, which lists all files in the next format."""
UNREAD_ENTRIES: Final = StoredFormat("an inbox's list of unread entries", {"0.16.0": 1, "0.17.0": 2}, "0.17.0")
FILE_ORIGINS: Final = StoredFormat("an inbox's record of who sent a file", {"0.17.0": 1}, "0.17.0")
FOLDER_MARK: Final = StoredFormat("an inbox's mark of a received folder", {"0.16.0": 1}, "0.16.0")
FOLLOWED_FOLDER: Final = StoredFormat("a follower's record of a version", {"0.17.0": 1}, "0.17.0")
TRACES: Final = StoredFormat("trace files", {"0.1.0": 1}, "0.1.0")
TRACE_POSITIONS: Final = StoredFormat("a collector's positions.json", {"0.3.0": 1}, "0.3.0")
TRACE_HOURS: Final = StoredFormat("a collector's hours.json and readers", {"0.4.0": 1}, "0.4.0")
TRACE_TABLE: Final = StoredFormat("a pipeline's table and checkpoint", {"0.2.0": 0, "0.4.0": 1}, "0.4.0")
SPARK_OFFSETS: Final = StoredFormat("the offsets in a Spark checkpoint", {"0.4.0": 1}, "0.4.0")

FORMATS: Final[tuple[StoredFormat, ...]] = tuple(
    each for each in tuple(globals().values()) if isinstance(each, StoredFormat)
)
"""All of the above, in their order."""
