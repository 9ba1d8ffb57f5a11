"""A follower's directory. Each call may block on the disk, and a generator yields where it may pause.

    DIR/current                      a link to versions/SLOT
    DIR/versions/SLOT/               a whole version
    DIR/.dep2p-folder/SLOT/          a version that is being built: the *stage*
    DIR/.dep2p-folder/SLOT.manifest  the *record*, which is written before a slot exists, and deleted after it

A slot is named by its version's id, with a number if that name is taken. Only slots with a record are ever deleted.
A stage is not synced while it fills, since each block in it is checked again after an interruption.
"""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.formats import FOLLOWED_FOLDER
from dep2p.base.system.files import sync_directory, sync_file, write_at
from dep2p.base.system.locks import lock_file
from dep2p.base.system.process import IS_WINDOWS
from dep2p.calls.files.folders.tree import BLOCK_BYTES
from dep2p.calls.files.storing import Declined, check_encodable, check_space
from dep2p.calls.state.folders.held import HeldVersion, read_block
from dep2p.protocols.messaging.file_blocks import block_length, block_name
from dep2p.protocols.messaging.file_transfer import FileVerdictCode
from dep2p.protocols.messaging.folder_versions import (
    MANIFEST_BYTES_MAX,
    ROOT_BYTES_MAX,
    EntryKind,
    ManifestEntry,
    blocks_in,
    parse_manifest,
)

_MARK: Final = "dep2p-folder-v"
_WITHOUT_LINKS: Final = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS)
_RECORD_BYTES_MAX: Final = MANIFEST_BYTES_MAX + ROOT_BYTES_MAX + 1_024


class VersionSlot:
    """A directory that this follower has made."""

    def __init__(self, tree: Path, version: HeldVersion | None, shared_at_s: float) -> None:
        self.tree = tree
        self.version = version
        """None if its record is damaged."""
        self.shared_at_s = shared_at_s


class VersionBuild:
    """A stage, and the places in it that still need each block."""

    def __init__(self, slot: VersionSlot, version: HeldVersion) -> None:
        self.slot, self.version = slot, version
        self.lacking: dict[bytes, list[tuple[str, int]]] = {}
        self.done_bytes: int = 0

    def write(self, blocks: list[tuple[bytes, bytes]]) -> None:
        """Write verified blocks, each given with its name. Raises ``OSError``."""
        for name, data in blocks:
            for path, offset in self.lacking[name]:
                descriptor = os.open(self.slot.tree / path, os.O_WRONLY | os.O_NOFOLLOW)
                try:
                    _write_all(descriptor, data, offset)
                finally:
                    os.close(descriptor)
            self.done_bytes += len(data) * len(self.lacking.pop(name))


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    written = 0
    while written < len(data):
        written += write_at(descriptor, data[written:], offset + written)


class VersionStore:
    """Holds the lock of a directory until `close`. Methods raise ``OSError`` and `Declined`."""

    def __init__(self, directory: Path, name: str, free_bytes_min: int) -> None:
        if IS_WINDOWS:
            raise OSError(errno.ENOTSUP, "a folder cannot be followed on Windows: run the program in WSL")
        self._directory = directory = directory.absolute()
        self._versions, self._own = directory / "versions", directory / ".dep2p-folder"
        self._link = directory / "current"
        self._name, self._free_bytes_min = name, free_bytes_min
        self.slots: dict[str, VersionSlot] = {}
        self.current: VersionSlot | None = None
        self.since_s: float | None = None
        self.in_use: VersionSlot | None = None
        """The slot that the program's loop has got last."""
        self.pursued: set[str] = set()
        """The digests of the versions whose stages are still needed."""
        self._lock = -1

    def open(self) -> Iterator[None]:
        """Take the directory, read its records, and verify its current version."""
        self._current_name()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # the rights to read a file do not travel
        self._own.mkdir(mode=0o700, exist_ok=True)
        self._versions.mkdir(exist_ok=True)
        self._lock = os.open(self._own / "name", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            lock_file(self._lock, wait=False)
        except BlockingIOError:
            raise OSError(errno.EBUSY, "another program follows a folder into it", str(self._directory)) from None
        if not (followed := os.read(self._lock, 1_024)):
            os.write(self._lock, self._name.encode())
        elif followed != self._name.encode():
            text = f"it has the folder {followed.decode(errors='replace')!r}: give each folder a directory of its own"
            raise OSError(errno.EEXIST, text, str(self._directory))
        self._require_links()
        for record in sorted(self._own.glob("*.manifest")):
            self._load(record)
            yield
        self.current = self.slots.get(self._current_name() or "")
        if self.current is not None and self.current.version is not None:
            self.since_s = self._link.lstat().st_mtime
            yield from self.current.version.verify()

    def _require_links(self) -> None:
        """Only a link switches versions in one step. Find that out before a version is fetched."""
        probe = self._own / "probe"
        probe.unlink(missing_ok=True)
        try:
            probe.symlink_to("name")
        except OSError as error:
            if error.errno in _WITHOUT_LINKS:
                text = "its file system has no symbolic links: follow into a directory on another one"
                raise OSError(errno.ENOTSUP, text, str(self._directory)) from None
        probe.unlink(missing_ok=True)

    def close(self) -> None:
        """Let go of the directory."""
        if self._lock >= 0:
            os.close(self._lock)

    def _current_name(self) -> str | None:
        """Return the slot to which the link leads. Raises ``FileExistsError`` if the name is somebody else's."""
        if not os.path.lexists(self._link):
            return None
        folder, _, slot = (os.readlink(self._link) if os.path.islink(self._link) else "").partition("/")
        if folder != self._versions.name or not os.path.isdir(self._own):
            raise OSError(errno.EEXIST, "it exists, and no follower has made it: move it away", str(self._link))
        return slot

    def _load(self, record: Path) -> None:
        trees = (place / record.stem for place in (self._own, self._versions))
        if (tree := next(filter(os.path.lexists, trees), None)) is None:
            record.unlink()
            return
        mark, _, content = read_bytes(record, _RECORD_BYTES_MAX).partition(b"\n")
        FOLLOWED_FOLDER.check_mark(record, mark.decode(errors="replace"), _MARK)
        slot = self.slots[record.stem] = VersionSlot(tree, None, 0.0)
        with suppress(ValueError, msgspec.DecodeError):
            slot.shared_at_s, root, manifest = msgspec.msgpack.decode(content, type=tuple[float, bytes, bytes])
            if all(block_name(manifest[at : at + block_length(name)]) == name for name, at in blocks_in(root)):
                slot.version = HeldVersion(tree, root, manifest, parse_manifest(manifest))

    # What it has

    def intact(self) -> HeldVersion | None:
        """Return the current version, unless it is damaged."""
        version = None if self.current is None else self.current.version
        return None if version is None or version.damaged_path else version

    def held(self) -> list[HeldVersion]:
        """Return all versions of which it may have blocks."""
        return [each.version for each in list(self.slots.values()) if each.version is not None]

    def whole(self) -> list[HeldVersion]:
        """Return the versions that it can serve."""
        return [each for each in self.held() if each.tree.parent == self._versions and not each.damaged_path]

    def read(self, name: bytes) -> bytes | None:
        """Return a block that it has anywhere."""
        return next(filter(None, (each.read(name) for each in self.held())), None)

    # A new version

    def begin(self, root: bytes, manifest: bytes, shared_at_s: float) -> VersionBuild:
        """Check a manifest and the room for it, and return its stage: a new one, or one that was interrupted."""
        try:
            version = HeldVersion(self._own, root, manifest, parse_manifest(manifest))
        except ValueError as error:
            raise Declined(FileVerdictCode.REFUSED, f"its manifest is refused: {error}") from None
        slot = next((each for each in self._stages() if each.version and each.version.root == root), None)
        try:
            self._check_space(version, slot)
        except Declined:
            self._delete(self._unneeded(self._stages()))
            self._check_space(version, slot)
        slot = slot or self._new_stage(version, shared_at_s)
        slot.version, version.tree = version, slot.tree
        return VersionBuild(slot, version)

    def _stages(self) -> list[VersionSlot]:
        return [each for each in self.slots.values() if each.tree.parent == self._own]

    def _unneeded(self, slots: list[VersionSlot]) -> list[VersionSlot]:
        needed = [each for each in self._stages() if each.version and each.version.digest in self.pursued]
        return [each for each in slots if each not in needed]

    def _check_space(self, version: HeldVersion, stage: VersionSlot | None) -> None:
        needed_bytes = len(version.manifest) + version.size_bytes + BLOCK_BYTES * len(version.entries)
        for folder, _, names in () if stage is None else stage.tree.walk():
            needed_bytes -= sum(512 * (folder / name).lstat().st_blocks for name in names)
        check_space(self._own, needed_bytes, self._free_bytes_min)

    def _new_stage(self, version: HeldVersion, shared_at_s: float) -> VersionSlot:
        names = (f"{version.id}-{number}" if number else version.id for number in count())
        name = next(each for each in names if each not in self.slots and not os.path.lexists(self._versions / each))
        record = self._own / f"{name}.manifest"
        content = msgspec.msgpack.encode((shared_at_s, version.root, version.manifest))
        record.write_bytes(f"{_MARK}{FOLLOWED_FOLDER.version}\n".encode() + content)
        sync_file(record)
        (self._own / name).mkdir(exist_ok=True)
        slot = self.slots[name] = VersionSlot(self._own / name, version, shared_at_s)
        return slot

    def fill(self, build: VersionBuild) -> Iterator[None]:
        """Create the directories and files of a stage with the blocks that are at hand, and note the others."""
        others, inodes = [each for each in self.held() if each is not build.version], set[int]()
        for each in build.version.entries:
            check_encodable(each.path)
            path = build.slot.tree / each.path
            if each.kind is EntryKind.DIRECTORY:
                path.mkdir(exist_ok=True)
            elif each.is_file:
                yield from _fill_file(build, each, others)
            else:
                continue  # links come last, so that nothing is ever written through one
            if (inode := path.lstat().st_ino) in inodes:
                text = f"this disk cannot tell {each.path!r} from a name that differs only in case or Unicode form"
                raise Declined(FileVerdictCode.BAD_NAME, text)
            inodes.add(inode)
            yield
        self._delete(self._unneeded(self._stages()))

    def seal(self, build: VersionBuild) -> Iterator[None]:
        """Add the links to a stage that has all blocks, and put it on disk."""
        tree, entries = build.slot.tree, build.version.entries
        for each in entries:
            path = tree / each.path
            if each.is_file:
                sync_file(path)
            elif each.kind is EntryKind.LINK and not (path.is_symlink() and os.readlink(path) == each.content.decode()):
                path.symlink_to(each.content.decode())
            yield
        for path in (*(tree / each.path for each in entries if each.kind is EntryKind.DIRECTORY), tree, self._own):
            sync_directory(path)
            yield

    def switch(self, build: VersionBuild) -> None:
        """Make a sealed stage the current version, and keep only the one before it and the one in use."""
        slot, before, link = build.slot, self.current, self._own / "link"
        self._current_name()
        slot.tree = build.version.tree = slot.tree.rename(self._versions / slot.tree.name)
        build.version.damaged_path = ""  # a search for blocks may have met its holes
        sync_directory(self._versions)
        link.unlink(missing_ok=True)
        link.symlink_to(f"{self._versions.name}/{slot.tree.name}")
        link.replace(self._link)
        self.current, self.since_s = slot, self._link.lstat().st_mtime
        sync_directory(self._directory)
        self._delete(self._unneeded([each for each in self.slots.values() if each not in (slot, before, self.in_use)]))

    def _delete(self, slots: list[VersionSlot]) -> None:
        """What cannot be deleted, such as another user's cache, keeps its record, and is tried again next time."""
        for each in slots:
            each.version = None
            shutil.rmtree(each.tree, ignore_errors=True)
            if not os.path.lexists(each.tree):
                (self._own / f"{each.tree.name}.manifest").unlink(missing_ok=True)
                del self.slots[each.tree.name]


def _fill_file(build: VersionBuild, entry: ManifestEntry, others: list[HeldVersion]) -> Iterator[None]:
    path, mode = build.slot.tree / entry.path, 0o777 if entry.kind is EntryKind.EXECUTABLE else 0o666
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode)
    try:
        had_bytes = os.fstat(descriptor).st_size
        for name, offset in blocks_in(entry.content):
            if offset < had_bytes and read_block(path, name, offset) is not None:
                build.done_bytes += block_length(name)
            elif data := next(filter(None, (each.read(name) for each in others)), None):
                _write_all(descriptor, data, offset)
                build.done_bytes += len(data)
            else:
                build.lacking.setdefault(name, []).append((entry.path, offset))
            yield
    finally:
        os.close(descriptor)
