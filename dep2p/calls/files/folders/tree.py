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
from dep2p.base.system.files import DIRECTORY, NO_FOLLOW, NO_WAIT, sync_open_directory
from dep2p.base.system.locks import lock_file
from dep2p.calls.files.folders.claim import claim_folder, hidden_name, open_directory
from dep2p.calls.files.parts import is_at
from dep2p.calls.files.storing import Declined, check_space, give_name
from dep2p.protocols.messaging.file_names import check_file_name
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
        self._path = inbox / check_file_name(name)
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

    def file_status(self, path: str) -> os.stat_result | None:
        """Return the status of a file, or None if its name is free. Raises `Declined` and ``OSError``."""
        directory, _, name = path.rpartition("/")
        status = self._look(name, self.enter(directory))
        if status is not None and not stat.S_ISREG(status.st_mode):
            raise Declined(FileVerdictCode.EXISTS, f"{name} already exists, and is not a regular file")
        if self._follows_interruption:
            self._unsynced.add(directory)
        return status

    def open_file(self, path: str) -> int:
        """Open a stored file for reading. Raises `Declined` and ``OSError``."""
        directory, _, name = path.rpartition("/")
        return os.open(name, os.O_RDONLY | NO_FOLLOW | NO_WAIT, dir_fd=self.enter(directory))

    def _staged_name(self) -> str:
        self._count += 1
        return f"{self._prefix}-{self._count}"

    def create_staged(self) -> tuple[str, int]:
        """Create a file in the stage, and return its name and descriptor. The private stage hides it, not its mode."""
        name = self._staged_name()
        return name, os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=self._stage)

    def move_to_stage(self, part: Path) -> str:
        """Move a complete part file from the inbox into the stage, and return its name."""
        name = self._staged_name()
        os.rename(part.name, name, src_dir_fd=self._inbox, dst_dir_fd=self._stage)
        return name

    def discard(self, staged: str) -> None:
        """Delete a staged file."""
        with suppress(OSError):
            os.unlink(staged, dir_fd=self._stage)

    def place(self, staged: str, path: str, *, force: bool) -> None:
        """Give a staged file its name. Raises `Declined` and ``OSError``."""
        directory, _, name = path.rpartition("/")
        replaces = self.file_status(path) is not None and force
        give_name(Path(staged), Path(name), replaces=replaces, inside=(self._stage, self.enter(directory)))
        self._unsynced.add(directory)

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
