"""Files and folders of a backup in progress, made so that a killed process leaves as little as possible behind."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import IO, Final

from dep2p.base.system.files import open_descriptor, rename_new, sync_directory
from dep2p.base.system.locks import folder_in_use, is_abandoned
from dep2p.base.system.permissions import is_own, make_private

_PREFIX: Final = ".dep2p-unfinished-"
_DESCRIPTORS: Final = "/proc/self/fd"


@contextlib.contextmanager
def private_folder(parent: Path | None = None) -> Generator[Path]:
    """Yield an empty folder of mode 0700, by default among the temporary files. Raises ``OSError``.

    It first deletes such folders of killed processes, which it knows by their free lock.
    """
    for each in (parent or Path(tempfile.gettempdir())).glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):
            if (
                is_own(each.lstat()) and os.listdir(each) and is_abandoned(each)
            ):  # an empty one may be about to be locked
                shutil.rmtree(each)
    try:
        made = tempfile.TemporaryDirectory(prefix=_PREFIX, dir=parent)
    except OSError as error:  # the user knows the parent, and not the random name
        raise OSError(error.errno, error.strerror, str(parent or tempfile.gettempdir())) from None
    with made as name, folder_in_use(Path(name)):
        make_private(Path(name))  # Windows ignores the mode of a new folder
        yield Path(name)


@contextlib.contextmanager
def new_file(path: Path, folder: Path) -> Generator[IO[bytes]]:
    """Yield a file of mode 0600 that appears at ``path``, durably, when the block succeeds. Raises ``OSError``.

    Until then it has no name, so it vanishes with the process. Where the system cannot do that, it is in ``folder``, a
    `private_folder` on the same file system.
    """
    named = folder / "archive.part"
    unnamed = _unnamed_file(folder)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    with open(open_descriptor(named, flags, 0o600) if unnamed is None else unnamed, "wb") as file:
        yield file
        file.flush()
        os.fsync(file.fileno())
        if unnamed is None:
            rename_new(named, path)
        else:
            _link(unnamed, path)
    sync_directory(path.parent)


def _unnamed_file(folder: Path) -> int | None:
    """Return an unnamed temporary file, if a test shows that it can be linked to a name later."""
    flags: int = getattr(os, "O_TMPFILE", 0) | os.O_WRONLY  # only Linux has it; elsewhere the first open fails
    try:
        with open(os.open(folder, flags, 0o600), "wb") as trial:
            _link(trial.fileno(), folder / "trial")
        return os.open(folder, flags, 0o600)
    except OSError:
        return None


def _link(descriptor: int, path: Path) -> None:
    descriptors = os.open(_DESCRIPTORS, os.O_RDONLY)
    try:  # with a directory, Python calls linkat, which follows the link
        os.link(str(descriptor), path, src_dir_fd=descriptors)
    finally:
        os.close(descriptors)
