"""A version on this machine's disk, and the reading of a folder as a new one. Each call may block on the disk."""

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path

from dep2p.base.system.files import BINARY, NO_WAIT, open_descriptor, read_at
from dep2p.calls.files.folders.exclusions import Exclusions
from dep2p.calls.files.folders.source import opened_entry, walk
from dep2p.errors import FileTransferError, SkippedEntry
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.file_blocks import block_length, block_name
from dep2p.protocols.messaging.folder_versions import (
    FILE_BLOCK_BYTES,
    EntryKind,
    ManifestEntry,
    blocks_in,
    check_size,
    digest_of,
    id_of,
)


def read_block(path: Path, name: bytes, offset: int) -> bytes | None:
    """Return a block of a file, or None unless exactly that block is there."""
    with suppress(OSError):
        descriptor = open_descriptor(path, os.O_RDONLY | NO_WAIT | BINARY)
        try:
            if block_name(data := read_at(descriptor, block_length(name), offset)) == name:
                return data
        finally:
            os.close(descriptor)
    return None


class HeldVersion:
    """A manifest, and a directory that should have its files. Whatever is read from there is checked."""

    def __init__(self, tree: Path, root: bytes, manifest: bytes, entries: list[ManifestEntry]) -> None:
        self.tree = tree
        self.root, self.manifest, self.entries = root, manifest, entries
        self.digest: str = digest_of(root)
        self.id: str = id_of(self.digest)
        self.size_bytes: int = sum(each.size_bytes for each in entries)
        self.damaged_path: str = ""
        """An entry that was found to differ from the manifest."""

    @cached_property
    def _places(self) -> dict[bytes, tuple[str, int]]:
        """The path and the offset of each block. The manifest's own have no path."""
        places = {name: (e.path, offset) for e in self.entries if e.is_file for name, offset in blocks_in(e.content)}
        return places | {name: ("", offset) for name, offset in blocks_in(self.root)}

    def read(self, name: bytes) -> bytes | None:
        """Return a block, or None if the version has none such, or has lost it."""
        if (place := self._places.get(name)) is None:
            return None
        path, offset = place
        if not path:
            return self.manifest[offset : offset + block_length(name)]
        if (data := read_block(self.tree / path, name, offset)) is None:
            self.damaged_path = path
        return data

    def verify(self) -> Iterator[None]:
        """Compare each entry with the disk, and set `damaged_path`. Further files, such as caches, do no harm."""
        for each in self.entries:
            path, is_right = self.tree / each.path, False
            with suppress(OSError):
                if each.kind is EntryKind.LINK:
                    is_right = os.readlink(path) == each.content.decode()
                else:
                    is_right = path.stat().st_size == each.size_bytes or not each.is_file
            for name, offset in blocks_in(each.content if is_right and each.is_file else b""):
                is_right = is_right and read_block(path, name, offset) is not None
                yield
            if not is_right:
                self.damaged_path = each.path
                return


def read_entries(folder: Path, exclusions: Exclusions) -> Iterator[ManifestEntry | None]:
    """Yield the entries of a folder, and None where the work may pause. Raises FileTransferError and ``OSError``."""
    name, count, size_bytes = folder.resolve().name, 0, 0
    for found in walk(folder, lambda path, is_directory: exclusions.has(name, path, is_directory=is_directory)):
        if isinstance(found, SkippedEntry):
            text = f"{one_line(str(folder / found.path))} cannot be shared: {found.detail}. Remove or exclude it"
            raise FileTransferError(text, found.reason, [found])
        record, listed = found.record, list[bytes]()
        if record.link is not None:
            entry = ManifestEntry(record.path, EntryKind.LINK, record.link.encode())
        elif record.size is None:
            entry = ManifestEntry(record.path, EntryKind.DIRECTORY)
        else:
            with closing(opened_entry(folder, found)) as file:
                for piece in file.list_blocks(FILE_BLOCK_BYTES):
                    listed.append(piece or b"")
                    yield None
                kind = EntryKind.EXECUTABLE if file.is_executable else EntryKind.FILE
            entry = ManifestEntry(record.path, kind, b"".join(listed))
        count, size_bytes = count + 1, size_bytes + len(entry.path) + len(entry.content)
        check_size(count, size_bytes)
        yield entry
