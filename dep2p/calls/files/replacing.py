"""What a sender may do to the files that are in an inbox already, whether its own come alone or in a folder.

    the file there was sent by      equal size and time    its blocks    with overwrite
    the same member                 mean unchanged         are reused    it is replaced
    another, or nobody known        the checksum decides   are not       it is replaced, once the loop has read it

Each call may block on the disk.
"""

import hashlib
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from dep2p.base.system.files import NO_FOLLOW, NO_WAIT, copy_access_list
from dep2p.base.system.permissions import set_mode
from dep2p.calls.files.origins import FileOrigin, FileOrigins, FileStamp, sender_key, stamp
from dep2p.calls.files.parts import KnownParts
from dep2p.calls.files.storing import Declined, ReceiveBounds, give_name, set_time
from dep2p.calls.files.unread_lists import unread_of_others
from dep2p.protocols.messaging.file_blocks import DELTA_BYTES_MIN, block_bytes_for
from dep2p.protocols.messaging.file_transfer import FileVerdictCode
from dep2p.protocols.wire.levels import FILE_BLOCKS


class InboxRules(NamedTuple):
    """Where a receiver stores a member's files, and which it takes."""

    directory: Path
    bounds: ReceiveBounds
    force: bool
    parts: KnownParts
    inbox: Path
    """Where the lists of unread files are: ``directory``, or its parent if each member has its own."""


class InboxPlace(NamedTuple):
    """A name, which begins in the open directory ``parent`` unless that is None."""

    path: str
    """Below the directory of the rules."""
    name: str
    parent: int | None

    def open(self) -> int:
        """Open the file for reading, and follow no link. Raises ``OSError``."""
        return os.open(self.name, os.O_RDONLY | NO_FOLLOW | NO_WAIT, dir_fd=self.parent)

    def status(self) -> os.stat_result | None:
        """Return None if the name is free. Raises ``OSError``."""
        with suppress(FileNotFoundError):
            return os.stat(self.name, dir_fd=self.parent, follow_symlinks=False)
        return None


class EarlierFiles:
    """An inbox as one transfer meets it. ``paths`` returns all that the transfer may ask about before a `refresh`."""

    def __init__(self, rules: InboxRules, peer: str, level: int, paths: Callable[[], Iterable[str]]) -> None:
        self._rules, self._peer, self._level, self._paths = rules, peer, level, paths
        self.sender: bytes = sender_key(peer)
        self._origins = FileOrigins(rules.directory)
        self._unread: set[str] | None = None

    def refresh(self) -> None:
        """Forget what was read, since the loop and other transfers go on."""
        self._origins.refresh()
        self._unread = None

    def open_own(self, place: InboxPlace, closing: ExitStack) -> tuple[int, FileOrigin] | None:
        """Open a file if this member has sent it, and nobody has written to it since."""
        with suppress(OSError):
            closing.callback(os.close, descriptor := place.open())
            origin = self._origins.read(descriptor, place.path)
            if origin is not None and origin.sender == self.sender:
                return descriptor, origin
        return None

    def own_origin(self, place: InboxPlace) -> FileOrigin | None:
        """Return the record of such a file."""
        with ExitStack() as closing:
            own = self.open_own(place, closing)
        return None if own is None else own[1]

    def block_bytes(self, size_bytes: int, own_bytes: int) -> int | None:
        """Return the blocks that the sender should list, if its earlier version of ``own_bytes`` is worth that."""
        if self._level < FILE_BLOCKS or min(size_bytes, own_bytes) < DELTA_BYTES_MIN:
            return None
        return block_bytes_for(size_bytes)

    def check_replaceable(self, place: InboxPlace, *, is_own: bool) -> None:
        """Raise `Declined` unless the sender may replace what has the name. Raises ``OSError`` too."""
        name = place.path.rpartition("/")[2]
        if not self._rules.force:
            text = f"a different file named {name} already exists, and the receiver has no --force (overwrite=True)"
            raise Declined(FileVerdictCode.EXISTS, text)
        if is_own:
            return
        prefix = "" if self._rules.inbox == self._rules.directory else f"{self._rules.directory.name}/"
        if self._unread is None:
            self._unread = unread_of_others(self._rules.inbox, self._peer, (prefix + each for each in self._paths()))
        if prefix + place.path in self._unread:
            raise Declined(
                FileVerdictCode.EXISTS,
                f"another member has sent a different file named {name}, which the receiving program has not read yet"
                + ("" if prefix else ": --by-sender (by_sender=True) there gives each member its own directory")
                + ". If that program does not read its loop, move the file out of its inbox",
            )

    def has_content(self, place: InboxPlace, sha256: bytes, sent: FileOrigin, *, takes_time: bool) -> bool:
        """Return whether a file has that checksum. It then counts as sent now, unless it is another member's.

        Raises ``OSError``.
        """
        with open(place.open(), "rb", buffering=0) as file:
            if hashlib.file_digest(file, "sha256").digest() != sha256:
                return False
            origin = self._origins.read(file.fileno(), place.path)
            if origin is None or origin.sender == self.sender:
                if takes_time and sent.mtime_ns is not None:
                    set_time(file.fileno(), sent.mtime_ns)
                self._record(file.fileno(), place, origin, sent)
            return True

    def update(self, place: InboxPlace, origin: FileOrigin, sent: FileOrigin) -> None:
        """Take the executable bit for an unchanged file of this member. Raises ``OSError``."""
        with open(place.open(), "rb", buffering=0) as file:
            self._record(file.fileno(), place, origin, sent)

    def _record(self, descriptor: int, place: InboxPlace, origin: FileOrigin | None, sent: FileOrigin) -> None:
        # Only a change at the sender counts, so that a bit which the receiver has set or cleared stays.
        if sent.is_executable != (origin is not None and origin.is_executable):
            mode = stat.S_IMODE(os.fstat(descriptor).st_mode) & 0o666
            set_mode(descriptor, mode | (mode & 0o444) >> 2 if sent.is_executable else mode)
        with self._origins.naming(place.path, stamp(descriptor, sent), replaces=False):
            pass

    def give_name(self, new: InboxPlace, place: InboxPlace, status: os.stat_result | None, stamped: FileStamp) -> None:
        """Rename a sealed file. ``status`` is of what has the name now. Raises `Declined` and ``OSError``."""
        if status is not None:
            self.check_replaceable(place, is_own=self.own_origin(place) is not None)
            if stat.S_ISREG(status.st_mode):
                _keep_access(new, place, status)
        inside = None if new.parent is None or place.parent is None else (new.parent, place.parent)
        with self._origins.naming(place.path, stamped, replaces=status is not None):
            give_name(Path(new.name), Path(place.name), replaces=status is not None, inside=inside)


def _keep_access(new: InboxPlace, place: InboxPlace, old: os.stat_result) -> None:
    """Make a new version no more open than the one that it replaces."""
    with ExitStack() as closing:
        closing.callback(os.close, descriptor := new.open())
        status = os.fstat(descriptor)
        allowed = old.st_mode if old.st_mode & 0o111 else old.st_mode | (old.st_mode & 0o444) >> 2
        mode = status.st_mode & allowed & 0o777
        if status.st_gid != old.st_gid:
            try:
                os.fchown(descriptor, -1, old.st_gid)
            except OSError:  # the rights were those of a group that this user is not in
                mode &= 0o707 | (mode & 0o007) << 3
        with suppress(PermissionError):
            closing.callback(os.close, earlier := place.open())
            copy_access_list(earlier, descriptor)
        if mode != stat.S_IMODE(os.fstat(descriptor).st_mode):
            set_mode(descriptor, mode)
        if (mode, old.st_gid) != (stat.S_IMODE(status.st_mode), status.st_gid):
            os.fsync(descriptor)
