"""The ledger and the epoch keys on disk (docs/spec/realm.md §12). The file holds secrets, and is no cache.

Joins are appended to a second file, so that a join does not rewrite the entries of all other members.
"""

import glob
import logging
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct

from dep2p.base.files.checksums import ChecksumError
from dep2p.base.files.digests import checked_body, with_digest
from dep2p.base.files.formats import LEDGER
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.system.files import open_descriptor, sync_directory
from dep2p.errors import ProtocolError
from dep2p.protocols.realm.ledger.entries import FieldReader, LedgerEntry, decode_entry
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey
from dep2p.protocols.realm.ledger.messages import encode_keys, read_keys
from dep2p.protocols.realm.ledger.state import ENTRIES_MAX, LEDGER_BYTES_MAX
from dep2p.protocols.wire.cbor import encode_canonical

_MARK: Final = "dep2p-ledger-v"
_FORMAT: Final = f"{_MARK}{LEDGER.version}\n".encode()
_BODY_AT: Final = len(_FORMAT) + 32
_LENGTH_BYTES: Final = 4

_logger = logging.getLogger("dep2p.realm")


class StoredLedger(Struct, frozen=True):
    """The content of a ledger file."""

    entries: Sequence[LedgerEntry] = ()
    keys: Sequence[EpochKey] = ()


def read_ledger(path: Path) -> StoredLedger:
    """Read the file and change nothing. Raises LaterReleaseError, ChecksumError, ProtocolError, ``OSError``."""
    with path.open("rb") as file:
        data = file.read(3 * LEDGER_BYTES_MAX)
    LEDGER.check_mark(path, data[:_BODY_AT].decode("latin-1"), _MARK)
    read = FieldReader(checked_body(_FORMAT, data), 2 * ENTRIES_MAX)
    keys = read_keys(read)
    return StoredLedger([*(decode_entry(read.data()) for _ in range(len(read))), *_read_joins(path)], keys)


def _read_joins(path: Path) -> Iterator[LedgerEntry]:
    """Yield the appended entries before the first broken one. A crash can tear the last, which no peer has seen."""
    try:
        with _joins_path(path).open("rb") as file:
            while size_bytes := int.from_bytes(file.read(_LENGTH_BYTES)):
                yield decode_entry(checked_body(b"", file.read(min(size_bytes, LEDGER_BYTES_MAX))))
    except FileNotFoundError:
        return
    except (ChecksumError, ProtocolError) as error:
        _logger.warning("ignoring the end of %s (%s): members send those certificates again", _joins_path(path), error)


def append_joins(path: Path, entries: Sequence[LedgerEntry]) -> None:
    """Add entries durably to the ledger that this run has saved at ``path``. Raises ``OSError``."""
    records = (with_digest(b"", entry.encoded) for entry in entries)
    with open(_joins_path(path), "ab", opener=open_descriptor) as file:
        is_new = file.tell() == 0
        file.write(b"".join(len(each).to_bytes(_LENGTH_BYTES) + each for each in records))
        file.flush()
        os.fsync(file.fileno())
    if is_new:
        sync_directory(path.parent)


def _joins_path(path: Path) -> Path:
    return path.with_suffix(".joins")


def load_ledger(path: Path) -> StoredLedger | None:
    """Read the file; None when there is none. Raises LaterReleaseError.

    A file that cannot be used gives an empty ledger, which admits no peer until a member has sent the entries. It
    stays in place until then, since its absence would open the realm; a copy goes to ``<name>.corrupt``.
    """
    try:
        return read_ledger(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ChecksumError, ProtocolError) as error:
        _logger.error("cannot use the ledger %s (%s): this node is waiting for a member's copy", path, error)
    try:
        shutil.copy(path, path.with_name(path.name + ".corrupt"))
    except OSError as error:
        _logger.warning("cannot copy %s aside: %s", path, error.strerror)
    return StoredLedger()


def save_ledger(path: Path, stored: StoredLedger) -> None:
    """Write the file, mode 0600, complete or not at all, and durably. Raises ``OSError``."""
    body = encode_canonical([encode_keys(stored.keys), *(entry.encoded for entry in stored.entries)])
    try:
        replace_private_file(path, with_digest(_FORMAT, body))
        _joins_path(path).unlink(missing_ok=True)
    finally:
        _delete_temporaries(path)


def delete_ledger(path: Path) -> None:
    """Delete the file and its copies. Raises ``OSError``."""
    path.unlink(missing_ok=True)
    _joins_path(path).unlink(missing_ok=True)
    outdated_mark(path).unlink(missing_ok=True)
    path.with_name(path.name + ".corrupt").unlink(missing_ok=True)
    _delete_temporaries(path)


def ledger_path(records_path: Path) -> Path:
    """Return the ledger's file, which lies beside the member records."""
    return records_path.with_suffix(".ledger")


def outdated_mark(path: Path) -> Path:
    """Return the empty file that says that a ledger comes from a backup, and has had no witnesses since."""
    return path.with_suffix(".outdated")


def _delete_temporaries(path: Path) -> None:
    for leftover in path.parent.glob(f".{glob.escape(path.name)}.*.tmp"):
        leftover.unlink(missing_ok=True)
