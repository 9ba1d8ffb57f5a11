"""Which directories of an inbox a sender may enter: only those that a transfer has created.

A hidden mark in the inbox records each (docs/spec/formats.md). Without it, a member could write into a
directory of the receiving program, such as ``inbox/done``.
"""

import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from dep2p.base.files.formats import FOLDER_MARK, LaterReleaseError
from dep2p.base.seams import entropy
from dep2p.base.system.files import (
    DIRECTORY,
    NO_FOLLOW,
    NO_WAIT,
    creation_time_of,
    label_of,
    set_label,
    sync_open_directory,
    write_at,
)
from dep2p.calls.files.parts import has_second_name, hidden_name, is_at, is_own_part, lock_if_possible
from dep2p.calls.files.storing import Declined
from dep2p.protocols.messaging.file_transfer import FileVerdictCode

_MARK: Final = "dep2p-folder-v"
_MARK_BYTES_MAX: Final = 1_024


def open_directory(name: str, parent: int) -> int:
    """Open a directory in an open one, and follow no link. Raises ``OSError``."""
    return os.open(name, os.O_RDONLY | DIRECTORY | NO_FOLLOW, dir_fd=parent)


def claim_folder(inbox: Path, opened_inbox: int, name: str) -> int:
    """Open the top directory of a folder, which is created if needed. Raises `Declined` and ``OSError``."""
    mark_name = hidden_name(name, "folder")
    taken = Declined(
        FileVerdictCode.EXISTS,
        f"{name} already exists, and no transfer has created it: the receiver must move it away, or the folder needs "
        "another name",
    )
    if _is_taken(name, opened_inbox) and not _is_taken(mark_name, opened_inbox):
        raise taken
    with ExitStack() as closing, ExitStack() as on_error:
        mark = _locked_mark(inbox / mark_name, name, closing)
        content = os.read(mark, _MARK_BYTES_MAX).decode(errors="replace")
        try:
            FOLDER_MARK.check_mark(name, content, _MARK)
        except LaterReleaseError as error:
            raise Declined(FileVerdictCode.REFUSED, str(error)) from None
        if not _is_taken(name, opened_inbox):
            if has_second_name(mark):
                os.unlink(mark_name, dir_fd=opened_inbox)
                mark = _locked_mark(inbox / mark_name, name, closing)
            os.ftruncate(mark, 0)  # an empty mark says that the directory is being created
            content = ""
            with suppress(FileExistsError):  # no lock has kept another transfer out; an empty directory still passes
                os.mkdir(name, dir_fd=opened_inbox)
        try:
            top = open_directory(name, opened_inbox)
        except NotADirectoryError:
            raise taken from None
        on_error.callback(os.close, top)
        is_ours = _is_recorded(top, mark, content) if content else not os.listdir(top)
        if not is_ours:
            raise taken
        if not content:
            _record(mark, top, opened_inbox, name)
        on_error.pop_all()
        return top


def _locked_mark(path: Path, name: str, closing: ExitStack) -> int:
    """Open or create a mark. One with a second name may be read, so an empty one, which needs a write, is replaced."""
    while True:
        mark = os.open(path, os.O_RDWR | os.O_CREAT | NO_FOLLOW | NO_WAIT, 0o600)
        closing.callback(os.close, mark)
        if not is_own_part(mark, path.parent):
            raise Declined(FileVerdictCode.REFUSED, f"{name} belongs to another user of the receiving directory")
        lock_if_possible(mark, wait=True)  # another member may begin to send the same folder just now
        if not is_at(mark, path):
            continue
        if os.fstat(mark).st_size or not has_second_name(mark):
            return mark
        path.unlink()


def _is_taken(name: str, parent: int) -> bool:
    with suppress(FileNotFoundError):
        os.stat(name, dir_fd=parent, follow_symlinks=False)
        return True
    return False


def _is_recorded(top: int, mark: int, content: str) -> bool:
    """Whether a mark is of this very directory. The program may have deleted the folder, and made its own.

    Inode numbers are reused, and so cannot tell.
    """
    if label_of(top) != label_of(mark):
        return False
    recorded = content.split("\n")[2:4]
    # A restore from a backup gives both new times, and then only the name is left.
    is_restored = recorded[:1] != [_creation_text(mark)]
    return is_restored or recorded[1:] == [_creation_text(top)]


def _creation_text(descriptor: int) -> str:
    created_s = creation_time_of(descriptor)
    return "" if created_s is None else f"{created_s:.6f}"


def _record(mark: int, top: int, inbox: int, name: str) -> None:
    label = entropy.token_bytes(8)
    set_label(top, label)
    set_label(mark, label)
    sync_open_directory(top)
    lines = f"{_MARK}{FOLDER_MARK.version}", name, _creation_text(mark), _creation_text(top)
    write_at(mark, "".join(f"{line}\n" for line in lines).encode(), 0)
    os.fsync(mark)
    sync_open_directory(inbox)
