"""A backup as one stream: a tar archive of regular files, plain or in gzip. Its last member lists the SHA-256 of the
others. Neither the writer nor the reader seeks, so both work on pipes.

The reader trusts nothing in an archive. It takes no link, mode or owner from it, writes only below an empty folder, and
refuses a file for which the disk has no room.
"""

import contextlib
import errno
import hashlib
import io
import os
import shutil
import stat
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec import Struct

from dep2p._version import __version__
from dep2p.base.files.checksums import checked_text, has_checksum_line
from dep2p.base.files.formats import BACKUP
from dep2p.base.files.stored_json import check_version, encode_indented
from dep2p.base.seams import time
from dep2p.base.system.files import sync_directory
from dep2p.daemon.backup.directory import create_private, is_state
from dep2p.daemon.backup.earlier import GZIP_WBITS
from dep2p.errors import StoreError
from dep2p.errors.outside_text import printable

MANIFEST: Final = "dep2p-backup.json"
_FILES_MAX: Final = 100_000
_MANIFEST_BYTES_MAX: Final = 67_108_864
_PIECE_BYTES: Final = 65_536
_HEADER_BYTES_MAX: Final = 4 * _PIECE_BYTES
"""What tarfile may read beyond the content of a member. It keeps headers in memory, and gzip can hide huge ones."""
_GZIP_LEVEL: Final = 1
"""The fastest: a stopped node cannot start while its backup runs."""
_DECODERS: Final = {
    b"\x28\xb5\x2f\xfd": "zstd -dc",
    b"\xfd7zXZ": "xz -dc",
    b"BZh": "bzip2 -dc",
    b"\x04\x22\x4d\x18": "lz4 -dc",
    b"age-e": "age -d",
}
"""The first bytes of what other programs make of a backup, and the command that undoes it."""


class BackupManifest(Struct, frozen=True, kw_only=True):
    """The last member of an archive."""

    version: int
    oldest_reader: str
    written_by: str
    created_at_s: int
    files: dict[str, str]
    """The SHA-256 of each file, by its path in the data directory."""


class ArchiveWriter:
    """Writes an archive. Without a call of `finish` it has no list of files, and no reader accepts it.

    Its methods raise StoreError and ``OSError``.
    """

    def __init__(self, output: IO[bytes], *, compress: bool) -> None:
        self.size_bytes: int = 0
        self._output = output
        self._gzip = zlib.compressobj(_GZIP_LEVEL, wbits=GZIP_WBITS) if compress else None
        self._created_at_s = int(time.time())
        self._digests: dict[str, str] = {}

    def is_writing(self, path: Path) -> bool:
        """Whether the output is this file, as after a redirection of the shell."""
        with contextlib.suppress(OSError):
            return os.path.samestat(os.fstat(self._output.fileno()), path.stat())
        return False

    def add(self, name: str, content: IO[bytes]) -> None:
        """Add an open file."""
        if len(self._digests) >= _FILES_MAX:
            raise StoreError(f"a backup holds at most {_FILES_MAX:,} files: move other files out of the data directory")
        self._digests[name] = self._member(name, os.fstat(content.fileno()).st_size, content)

    def add_empty(self, name: str) -> None:
        """Add a file without content."""
        self._digests[name] = self._member(name, 0, io.BytesIO())

    def sync(self) -> None:
        """Pass on all that is written so far, and wait for the disk if the output is a file."""
        self._output.flush()
        with contextlib.suppress(io.UnsupportedOperation):
            if stat.S_ISREG(os.fstat(self._output.fileno()).st_mode):
                os.fsync(self._output.fileno())

    def finish(self) -> BackupManifest:
        """Write the list of files and the end of the archive."""
        manifest = BackupManifest(
            version=BACKUP.version,
            oldest_reader=BACKUP.oldest_reader,
            written_by=__version__,
            created_at_s=self._created_at_s,
            files=self._digests,
        )
        listing = encode_indented(manifest)
        if len(listing) > _MANIFEST_BYTES_MAX:  # no reader would accept it
            raise StoreError(
                f"a backup's list of files has at most {_MANIFEST_BYTES_MAX >> 20} MiB: move other files out of the "
                "data directory"
            )
        self._member(MANIFEST, len(listing), io.BytesIO(listing))
        self._write(bytes(2 * tarfile.BLOCKSIZE))
        if self._gzip is not None:
            self._put(self._gzip.flush())
        self.sync()
        return manifest

    def _member(self, name: str, size_bytes: int, content: IO[bytes]) -> str:
        member, digest = tarfile.TarInfo(name), hashlib.sha256()
        member.size, member.mode, member.mtime = size_bytes, 0o600, self._created_at_s
        self._write(member.tobuf())
        left = size_bytes
        while left:
            if not (piece := content.read(min(left, _PIECE_BYTES))):
                raise StoreError(f"{name} became shorter while it was copied: run the backup again")
            digest.update(piece)
            self._write(piece)
            left -= len(piece)
        self._write(bytes(-size_bytes % tarfile.BLOCKSIZE))
        return digest.hexdigest()

    def _write(self, data: bytes) -> None:
        self._put(data if self._gzip is None else self._gzip.compress(data))

    def _put(self, data: bytes) -> None:
        self.size_bytes += len(data)
        while data:  # under PYTHONUNBUFFERED, stdout may take only a part
            data = data[self._output.write(data) :]


class _TarBytes(io.RawIOBase):
    """The uncompressed bytes of an archive. It gives at most ``allowed_bytes``, which the reader renews."""

    def __init__(self, source: IO[bytes]) -> None:
        self.allowed_bytes = _HEADER_BYTES_MAX
        self._source = source
        self.start = self._waiting = source.read(max(map(len, _DECODERS)))
        self._gzip = zlib.decompressobj(GZIP_WBITS) if self.start.startswith(b"\x1f\x8b") else None

    def read(self, size: int = -1, /) -> bytes:
        size, piece = size if size > 0 else _PIECE_BYTES, b""
        while not piece and not (self._gzip is not None and self._gzip.eof):
            data, self._waiting = self._waiting or self._source.read(size), b""
            if self._gzip is None:
                piece = data
                break
            piece, self._waiting = self._gzip.decompress(data, size), self._gzip.unconsumed_tail
            if not data and not piece and not self._gzip.eof:
                raise ValueError("it is truncated")
        self.allowed_bytes -= len(piece)
        if self.allowed_bytes < 0:
            raise ValueError("it has too much data outside its files")
        return piece


def unpack_archive(
    source: IO[bytes], shown: str, folder: Path, on_file: Callable[[str], None] = lambda _name: None
) -> BackupManifest:
    """Unpack a backup into an empty folder, durably, and check it. Raises StoreError, ``OSError``.

    ``shown`` names the source in errors. ``on_file`` gets the name of each unpacked file, and may delete it.
    """
    content = _TarBytes(source)
    try:
        digests = _unpack_members(content, folder, on_file)
        if digests.pop(MANIFEST, None) is None:
            raise ValueError("its file list is missing, so it is truncated or was created by another program")
        manifest = _read_manifest(folder / MANIFEST, shown)
        for name in sorted(digests.keys() | manifest.files.keys()):
            if digests.get(name) != manifest.files.get(name):
                raise ValueError(f"{name!r} fails its checksum")
    except (tarfile.TarError, zlib.error, ValueError, RecursionError, OverflowError, MemoryError) as error:
        for start, decoder in _DECODERS.items():
            if content.start.startswith(start):
                raise StoreError(
                    f"{shown} was compressed or encrypted by another program. Pipe it through `{decoder}`, and give - "
                    "as the file"
                ) from None
        raise StoreError(
            f"{shown} is not a complete `dep2p backup` archive: {printable(str(error))[:300]}. Use another copy"
        ) from None
    (folder / MANIFEST).unlink()
    for each, _folders, _files in os.walk(folder):
        sync_directory(Path(each))
    return manifest


def _unpack_members(source: _TarBytes, folder: Path, on_file: Callable[[str], None]) -> dict[str, str]:
    digests: dict[str, str] = {}
    with tarfile.open(fileobj=source, mode="r|", bufsize=_PIECE_BYTES) as archive:
        for member in archive:
            name = member.name
            if member.type != tarfile.REGTYPE or member.sparse is not None or member.size < 0:
                raise ValueError(f"{name!r} is not a regular file")
            if not is_state(name):
                raise ValueError(f"{name!r} is not the name of a node's file")
            if len(digests) > _FILES_MAX:
                raise ValueError(f"it has more than {_FILES_MAX:,} files")
            if name in digests:
                raise ValueError(f"it has {name!r} twice")
            if member.size > shutil.disk_usage(folder).free:
                raise OSError(errno.ENOSPC, f"it has no room for {name!r} ({member.size:,} bytes)", str(folder.parent))
            source.allowed_bytes = member.size + _HEADER_BYTES_MAX
            digests[name] = _unpack_file(archive.extractfile(member) or io.BytesIO(), folder, name)
            source.allowed_bytes = _HEADER_BYTES_MAX
            member.pax_headers = {}  # tarfile keeps every member
            if name != MANIFEST:
                on_file(name)
    # Read the padding, so that gzip's checksum is checked and the writer of a pipe ends without an error.
    while source.allowed_bytes >= _PIECE_BYTES and source.read():
        pass
    return digests


def _unpack_file(content: IO[bytes], folder: Path, name: str) -> str:
    try:
        descriptor = create_private(folder / name)
    except FileExistsError, NotADirectoryError:
        raise ValueError(f"{name!r} collides with another of its files") from None
    digest = hashlib.sha256()
    with open(descriptor, "wb") as file:
        while piece := content.read(_PIECE_BYTES):
            digest.update(piece)
            file.write(piece)
        file.flush()
        os.fsync(descriptor)
    return digest.hexdigest()


def _read_manifest(path: Path, archive: str) -> BackupManifest:
    with path.open("rb") as file:
        content = file.read(_MANIFEST_BYTES_MAX)
    try:
        if not has_checksum_line(content):
            raise ValueError("no checksum")
        document = msgspec.json.decode(checked_text(content), type=dict[str, object])
        check_version(document, Path(archive), BACKUP)
        return msgspec.convert(document, BackupManifest)
    except ValueError, RecursionError:
        raise ValueError("its list of files is damaged") from None
