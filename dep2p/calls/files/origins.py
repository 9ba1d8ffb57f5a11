"""Records who has sent each file of an inbox (docs/spec/formats.md). Each call may block on the disk.

The record is an extended attribute, which reaches the disk with its file and ends with it. A disk without those gets a
hidden log for each directory instead. A record also holds the file's size and time as this disk keeps them, so it is
void once anybody else has written to the file. A lost record only costs a comparison of checksums, or a whole transfer.
"""

import hashlib
import os
import struct
from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.formats import FILE_ORIGINS
from dep2p.base.system.files import NO_FOLLOW, NO_WAIT, label_of, read_at, set_label
from dep2p.calls.files.parts import hidden_name, is_own_part

_RECORD: Final = struct.Struct(">B16s?qQq")
"""The version, the `sender_key`, whether it is executable, the sender's time or -1, the size, and this disk's time."""
_FIRST_LINE: Final = f"dep2p-origins-v{FILE_ORIGINS.version}\n".encode()
_LOGS_NAME: Final = ".dep2p-origins"
_LOG_BYTES_MAX: Final = 1 << 30
"""Enough for millions of files in one directory. A larger log counts as missing, so checksums are compared."""
_TIDY_BITS_MIN: Final = 16
_CACHED_LOGS: Final = 128


class FileOrigin(NamedTuple):
    """Who has sent a file, and what it said of it."""

    sender: bytes
    mtime_ns: int | None
    is_executable: bool

    @property
    def new_mode(self) -> int:
        """The mode to create the file with, which the umask narrows."""
        return 0o777 if self.is_executable else 0o666


class FileStamp(NamedTuple):
    """What `stamp` has found and done."""

    mtime_ns: int
    """As this disk keeps it."""
    loose: bytes | None
    """The record, if it could not be attached, and must go to the log when the file gets its name."""


@lru_cache(maxsize=1_024)
def sender_key(peer: str) -> bytes:
    """Return what stands for a member in a record. It is short, so that the record fits into the file's inode."""
    return hashlib.sha256(peer.encode()).digest()[:16]


def stamp(descriptor: int, origin: FileOrigin) -> FileStamp:
    """Attach a record to a file that has its final size and time. Raises ``OSError``."""
    status, sent_ns = os.fstat(descriptor), -1 if origin.mtime_ns is None else origin.mtime_ns
    record = _RECORD.pack(FILE_ORIGINS.version, origin.sender, origin.is_executable, sent_ns, *_look_of(status))
    with suppress(OSError):  # a file that is read-only takes none
        if set_label(descriptor, record):
            return FileStamp(status.st_mtime_ns, None)
    return FileStamp(status.st_mtime_ns, record)


def _look_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, max(-1 << 63, min(status.st_mtime_ns, (1 << 63) - 1))


def _origin_in(record: bytes | None, status: os.stat_result) -> FileOrigin | None:
    if record is None or len(record) != _RECORD.size:
        return None
    version, sender, is_executable, sent_ns, size_bytes, mtime_ns = _RECORD.unpack(record)
    is_valid = version == FILE_ORIGINS.version and (size_bytes, mtime_ns) == _look_of(status)
    return FileOrigin(sender, None if sent_ns < 0 else sent_ns, is_executable) if is_valid else None


class FileOrigins:
    """The records of the files below a directory, by their paths in it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._has_logs = cache(lambda: os.path.lexists(directory / _LOGS_NAME))
        self._records = lru_cache(maxsize=_CACHED_LOGS)(partial(_read_log, directory))

    def refresh(self) -> None:
        """Forget the logs that were read, to which other transfers may have added."""
        self._has_logs.cache_clear()
        self._records.cache_clear()

    def read(self, descriptor: int, path: str) -> FileOrigin | None:
        """Return the origin of an open file, if it is recorded and the file is still as it was stored."""
        status, (inside, _, name) = os.fstat(descriptor), path.rpartition("/")
        if (origin := _origin_in(label_of(descriptor), status)) is not None or not self._has_logs():
            return origin
        with suppress(ValueError):  # a line that a full disk has torn
            return _origin_in(bytes.fromhex(self._records(inside).get(_name_key(name), b"").decode()), status)
        return None

    @contextmanager
    def naming(self, path: str, stamped: FileStamp, *, replaces: bool) -> Generator[None]:
        """Surround the step in which a file gets its name. Raises ``OSError`` before it."""
        if stamped.loose is not None and replaces:
            self._append(path, b"")  # after a kill, the old record must not pass for that of a file that looks alike
        yield
        if stamped.loose is not None:
            with suppress(OSError):
                self._append(path, stamped.loose)

    def _append(self, path: str, record: bytes) -> None:
        inside, _, name = path.rpartition("/")
        log, line = _log_of(self._directory, inside), b"\n%s %s" % (_name_key(name), record.hex().encode())
        log.parent.mkdir(mode=0o700, exist_ok=True)
        with open(os.open(log, os.O_RDWR | os.O_APPEND | os.O_CREAT | NO_FOLLOW | NO_WAIT, 0o600), "r+b", 0) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes and not _is_log(file.fileno()):
                return  # nothing is read from it either
            os.write(file.fileno(), line if size_bytes else _FIRST_LINE + line)
        if (size_bytes + len(line)).bit_length() > max(size_bytes.bit_length(), _TIDY_BITS_MIN):
            _tidy(self._directory, inside, size_bytes)


def _log_of(directory: Path, inside: str) -> Path:
    return directory / _LOGS_NAME / hidden_name(inside, "log").removeprefix(".dep2p-")


def _name_key(name: str) -> bytes:
    return hashlib.sha256(os.fsencode(name)).hexdigest()[:24].encode()


def _is_log(descriptor: int) -> bool:
    return read_at(descriptor, len(_FIRST_LINE), 0) == _FIRST_LINE


def _read_log(directory: Path, inside: str) -> dict[bytes, bytes]:
    """Return the last record of each name."""
    log = _log_of(directory, inside)
    with suppress(OSError), open(os.open(log, os.O_RDONLY | NO_FOLLOW | NO_WAIT), "rb") as file:
        if _is_log(file.fileno()) and is_own_part(file.fileno(), log.parent):
            lines = read_bytes(file, _LOG_BYTES_MAX).split(b"\n")
            return {key: record for key, _, record in (line.partition(b" ") for line in lines)}
    return {}


def _tidy(directory: Path, inside: str, size_bytes: int) -> None:
    """Drop the lines of files that are gone or replaced, if that halves the log. Each doubling of its size tries."""
    with suppress(OSError):
        records, keys = _read_log(directory, inside), map(_name_key, os.listdir(directory / inside))
        lines = b"".join(b"\n%s %s" % (key, records[key]) for key in keys if key in records)
        if 2 * len(lines) <= size_bytes:
            (log := _log_of(directory, inside)).unlink()
            with open(os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(_FIRST_LINE + lines)
