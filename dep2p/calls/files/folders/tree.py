"""The directories of a folder that is being received. Each call may block on the disk.

Each directory is opened from its parent's descriptor, and no link is followed, so no path leads out of the folder.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final
from unicodedata import normalize

from dep2p.base.seams import entropy
from dep2p.base.system.files import DIRECTORY, sync_open_directory, where_supported
from dep2p.base.system.locks import lock_file
from dep2p.calls.files.folders.claim import claim_folder, open_directory
from dep2p.calls.files.parts import hidden_name, is_at
from dep2p.calls.files.replacing import InboxPlace
from dep2p.calls.files.storing import Declined, check_space
from dep2p.protocols.messaging.file_names import check_file_name, check_link
from dep2p.protocols.messaging.file_transfer import FileVerdictCode

BLOCK_BYTES: Final = 4_096
"""What a directory or an empty file is taken to cost, so that a million of them cannot fill the disk either."""
_PROBE: Final = "probe-\u00e9"


class FolderTree:
    """An open folder in an inbox, and the hidden *stage* where its files are written before they get their names.

    The stage is removed only at the end of a complete transfer. So one that exists tells the next transfer that names
    in the folder may not be on disk yet, and that it must also sync the directories which it leaves unchanged.
    """

    def __init__(self, inbox: Path, peer: str, name: str, free_bytes_min: int) -> None:
        """Raises `Declined` and ``OSError``."""
        self._name, self._path = name, inbox / check_file_name(name)
        self._free_bytes_min = free_bytes_min
        self._stage_path = inbox / hidden_name(f"{peer}\0{name}", "stage")
        self._chain: list[tuple[str, int]] = []
        """The open directories below the top, down to the one that was entered last."""
        self._names: set[str] | None = None
        self._unsynced: set[str] = set()
        self._prefix, self._count = entropy.token_bytes(4).hex(), 0
        with ExitStack() as stack:
            self._inbox = os.open(inbox, os.O_RDONLY | DIRECTORY)
            stack.callback(os.close, self._inbox)
            if not os.path.lexists(self._path):
                check_space(inbox, BLOCK_BYTES, free_bytes_min)
            self._top = claim_folder(inbox, self._inbox, name)
            stack.callback(os.close, self._top)
            self._follows_interruption = os.path.lexists(self._stage_path)
            self._stage = self._claim_stage(stack)
            self._check_owner()
            self._clear_stage()
            self._confuses_names, self._decomposes_names = self._probe()
            self._closing = stack.pop_all()

    def _claim_stage(self, stack: ExitStack) -> int:
        with suppress(FileExistsError):
            os.mkdir(self._stage_path.name, 0o700, dir_fd=self._inbox)
        stage = open_directory(self._stage_path.name, self._inbox)
        stack.callback(os.close, stage)
        busy = Declined(FileVerdictCode.BUSY, f"{self._path.name} is already being received")
        try:
            lock_file(stage, wait=False)
        except BlockingIOError:
            raise busy from None
        except OSError:  # NFS cannot lock a directory. Two transfers can then fail each other's files, but not mix them
            pass
        if not is_at(stage, self._stage_path):
            raise busy
        return stage

    def _check_owner(self) -> None:
        """Refuse a stage that another user has made. A share chooses the owner itself, so a new file is the measure."""
        with open(self.create_staged()[1], "wb") as file:
            is_own = os.fstat(file.fileno()).st_uid == os.fstat(self._stage).st_uid
        if not is_own:
            text = f"{self._stage_path.name} in the receiving directory is another user's: the receiver must delete it"
            raise Declined(FileVerdictCode.REFUSED, text)

    def _clear_stage(self) -> None:
        for name in os.listdir(self._stage):
            self.discard(name)

    def _probe(self) -> tuple[bool, bool]:
        """Return whether the disk takes names that differ in case or Unicode form for one, and whether it rewrites
        them."""
        name = _PROBE.encode()
        os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self._stage))
        try:
            twins = (name.upper(), normalize("NFD", _PROBE).encode())
            confuses = any(_status(each, self._stage) is not None for each in twins)
            return confuses, name not in map(os.fsencode, os.listdir(self._stage))
        finally:
            os.unlink(name, dir_fd=self._stage)

    def close(self, *, is_complete: bool) -> None:
        """Delete the staged files, and close the directories."""
        with self._closing, suppress(OSError):
            self._leave(0)
            self._clear_stage()
            if is_complete:
                os.rmdir(self._stage_path.name, dir_fd=self._inbox)

    def refresh(self) -> None:
        """Forget the open directories, which the program may have moved. Raises `Declined` if it has moved the top."""
        self._leave(0)
        if not is_at(self._top, self._path):
            raise Declined(FileVerdictCode.FAILED, f"the receiver has moved {self._path.name} meanwhile: send it again")

    def _leave(self, depth: int) -> None:
        while len(self._chain) > depth:
            os.close(self._chain.pop()[1])
            self._names = None

    def enter(self, directory: str) -> int:
        """Open a directory, and create what is missing of its path. The descriptor is valid until the next call.

        Raises `Declined` and ``OSError``.
        """
        names = directory.split("/") if directory else []
        shared = 0
        while shared < min(len(names), len(self._chain)) and self._chain[shared][0] == names[shared]:
            shared += 1
        self._leave(shared)
        for depth in range(shared, len(names)):
            name, parent = names[depth], self._chain[-1][1] if self._chain else self._top
            status = self._look(name, parent)
            if status is None:
                check_space(self._path, BLOCK_BYTES, self._free_bytes_min)
                with suppress(FileExistsError):  # another member sends it too
                    os.mkdir(name, dir_fd=parent)
            elif not stat.S_ISDIR(status.st_mode):
                raise Declined(FileVerdictCode.EXISTS, f"{name} already exists, and is not a directory")
            if status is None or self._follows_interruption:
                self._unsynced.add("/".join(names[:depth]))
            self._chain.append((name, open_directory(name, parent)))
            self._names = None
        return self._chain[-1][1] if self._chain else self._top

    def _look(self, name: str, parent: int) -> os.stat_result | None:
        status = _status(name, parent)
        if status is not None and self._confuses_names:
            spelling = normalize("NFD", name) if self._decomposes_names else name
            if self._names is None or spelling not in self._names:
                self._names = set(os.listdir(parent))
            if spelling not in self._names:
                text = f"the receiver's disk cannot tell {name} from a name that differs only in case or Unicode form"
                raise Declined(FileVerdictCode.BAD_NAME, text)
        return status

    def look(self, path: str) -> tuple[InboxPlace, os.stat_result | None]:
        """Return the place of an entry, which is valid until the next call, and what is there.

        Raises `Declined` and ``OSError``.
        """
        directory, _, name = path.rpartition("/")
        parent = self.enter(directory)
        if self._follows_interruption:
            self._unsynced.add(directory)
        return InboxPlace(f"{self._name}/{path}", name, parent), self._look(name, parent)

    def look_for_file(self, path: str) -> tuple[InboxPlace, os.stat_result | None]:
        """As `look`, but raise `Declined` unless the name is free, or has what a transfer could have put there."""
        place, status = self.look(path)
        if status is not None and not stat.S_ISREG(status.st_mode) and self.link_at(path, place) is None:
            what = "is a directory" if stat.S_ISDIR(status.st_mode) else "is not a regular file"
            raise Declined(FileVerdictCode.EXISTS, f"{place.name} already exists, and {what}")
        return place, status

    def link_at(self, path: str, place: InboxPlace) -> str | None:
        """Return the target of a link that stays inside. Any other link is the receiver's own."""
        with suppress(OSError, ValueError):
            return check_link(path, os.readlink(place.name, dir_fd=place.parent))
        return None

    def make_link(self, place: InboxPlace, target: str, *, replaces: bool) -> None:
        """Create a link, or put it in the place of a file or a link in one step. Raises `Declined` and ``OSError``."""
        check_space(self._path, BLOCK_BYTES, self._free_bytes_min)
        name, parent = (self._staged_name(), self._stage) if replaces else (place.name, place.parent)
        with where_supported():
            os.symlink(target, name, dir_fd=parent)
            if replaces:
                os.replace(name, place.name, src_dir_fd=parent, dst_dir_fd=place.parent)
            return self.note_named(place)
        raise Declined(FileVerdictCode.REFUSED, "it is a link, and the receiver's disk has none: exclude it")

    def note_named(self, place: InboxPlace) -> None:
        """Have the next `sync` put a new name on disk."""
        self._unsynced.add(place.path.partition("/")[2].rpartition("/")[0])

    def staged(self, name: str) -> InboxPlace:
        """Return the place of a staged file."""
        return InboxPlace("", name, self._stage)

    def _staged_name(self) -> str:
        self._count += 1
        return f"{self._prefix}-{self._count}"

    def create_staged(self, mode: int = 0o666) -> tuple[str, int]:
        """Create a file in the stage, and return its name and descriptor. The private stage hides it, not its mode."""
        name = self._staged_name()
        return name, os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=self._stage)

    def move_to_stage(self, part: Path) -> str:
        """Move a complete part file from the inbox into the stage, and return its name."""
        name = self._staged_name()
        os.rename(part.name, name, src_dir_fd=self._inbox, dst_dir_fd=self._stage)
        return name

    def discard(self, staged: str) -> None:
        """Delete a staged file."""
        with suppress(OSError):
            os.unlink(staged, dir_fd=self._stage)

    def sync(self) -> Iterator[None]:
        """Put the new names on disk, with one sync for each directory. Raises ``OSError``."""
        directories, was_interrupted = sorted(self._unsynced), self._follows_interruption
        self._unsynced, self._follows_interruption = set(), False
        for directory in directories:
            with suppress(Declined):  # the program has put something else in its place
                sync_open_directory(self.enter(directory))
            yield
        self._follows_interruption = was_interrupted


def _status(name: str | bytes, parent: int) -> os.stat_result | None:
    try:
        return os.stat(name, dir_fd=parent, follow_symlinks=False)
    except FileNotFoundError:
        return None
