"""The hidden lists in which an inbox records the files that its program has yet to finish (docs/spec/formats.md).

A line is one letter for its `LineState`, and then a `ListedFile` in JSON. The letter is changed in place. A receiver
keeps its lists locked, so a list without a lock is free to take.
"""

import hashlib
import logging
import os
import re
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from enum import Enum
from pathlib import Path
from typing import Final, Self

import msgspec

from dep2p.base.seams import entropy, time
from dep2p.base.system.files import NO_FOLLOW, NO_WAIT, read_at, write_at
from dep2p.base.system.locks import unlock_file
from dep2p.calls.files.parts import has_second_name, is_at, is_own_part, lock_if_possible
from dep2p.calls.files.transfer import FileTransfer
from dep2p.errors.outside_text import one_line
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.messaging")


class LineState(bytes, Enum):
    """How far a listed file has come."""

    PENDING = b"P"
    """It is about to get its name."""
    UNREAD = b"U"
    TAKEN = b"T"
    """The program's loop has got it, and has not asked for the next one."""
    FINISHED = b"F"
    """The loop is done with it, or it was never stored."""


_MARK: Final = b"dep2p-unread-"
"""How the first line of every list begins."""
_SUFFIXES: Final = (".entries", ".unread")
_UNFINISHED: Final = re.compile(rb'(?m)^[PUT+ ]\{"name":("(?:[^"\\]|\\.)*"),"mtime_ns":-?\d+,"peer":"([^"]*)"')


class ListedFile(msgspec.Struct, omit_defaults=True):
    """What a line says of a file. ``name`` is its path in the inbox."""

    name: str
    mtime_ns: int
    peer: PeerId
    size_bytes: int
    started_at_bytes: int
    seconds: float
    sha256: str
    reused_bytes: int = 0

    @classmethod
    def of(cls, name: str, mtime_ns: int, file: FileTransfer) -> Self:
        """Describe a stored file."""
        result = file.started_at_bytes, file.seconds, file.sha256, file.reused_bytes
        return cls(name, mtime_ns, file.peer, file.size_bytes, *result)

    def encoded(self) -> bytes:
        """Return the line, without its state."""
        return msgspec.json.encode(self) + b"\n"

    def transfer(self, path: Path) -> FileTransfer:
        """Return what the loop gets."""
        sizes = self.size_bytes, self.size_bytes, self.started_at_bytes
        return FileTransfer(path, self.peer, *sizes, self.seconds, self.sha256, reused_bytes=self.reused_bytes)


def parse_line(line: bytes) -> tuple[LineState, ListedFile]:
    """Read a line. Raises ``ValueError`` if it is damaged. The caller must check the name."""
    try:
        return LineState(line[:1]), msgspec.json.decode(line[1:], type=ListedFile)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError("the line is damaged") from error


def set_state(descriptor: int, offset: int, state: LineState) -> None:
    """Change the state of the line at an offset."""
    with suppress(OSError):  # at worst, the next run yields the file again
        write_at(descriptor, state, offset)


def write_all_at(descriptor: int, data: bytes, offset: int) -> None:
    """Write all of ``data``. Raises ``OSError``."""
    written = 0
    while written < len(data):
        written += write_at(descriptor, data[written:], offset + written)


def find_lists(directory: Path) -> list[Path]:
    """Return the lists of all receivers in a directory, oldest first. It may take long."""
    return sorted(each for each in directory.glob(".dep2p-*") if each.suffix in _SUFFIXES)


def unread_of_others(directory: Path, peer: str, names: Iterable[str]) -> set[str]:
    """Return those of some paths in an inbox that another member has sent, and that a loop has yet to finish.

    It reads all lists, since only a few of their lines are in memory. Raises ``OSError``.
    """
    wanted = {msgspec.json.encode(name): name for name in names}
    found: set[str] = set()
    for path in find_lists(directory):
        # A list may be finished meanwhile, or belong to another user's receiver.
        with suppress(FileNotFoundError, PermissionError), open(os.open(path, os.O_RDONLY | NO_WAIT), "rb") as file:
            lines = _UNFINISHED.finditer(file.read(os.fstat(file.fileno()).st_size) or b"")
            found.update(wanted[each[1]] for each in lines if each[1] in wanted and each[2] != peer.encode())
    return found


def key_digest(key: str) -> str:
    """Return the part of a list's name that tells whose it is."""
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()[:8]


def create_list(directory: Path, suffix: str) -> tuple[Path, int]:
    """Create and lock a list, and return its path and descriptor. Raises ``OSError``."""
    while True:
        path = directory / f".dep2p-{time.time_ns():016x}{entropy.token_bytes(4).hex()}{suffix}"
        with ExitStack() as stack:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            stack.callback(os.close, descriptor)
            with suppress(BlockingIOError):  # a starting receiver has found the list empty, and deletes it
                lock_if_possible(descriptor, wait=False)
                if is_at(descriptor, path):
                    stack.pop_all()
                    return path, descriptor


def take_list(path: Path, stack: ExitStack) -> int | None:
    """Open and lock another run's list until ``stack`` closes. Return None if it is gone.

    Raises ``BlockingIOError`` while that run lasts, and other ``OSError``.
    """
    descriptor = os.open(path, os.O_RDWR | NO_FOLLOW | NO_WAIT)
    stack.callback(os.close, descriptor)
    lock_if_possible(descriptor, wait=False)
    if not is_at(descriptor, path):
        return None
    # A snapshot of the inbox shares the list. Any other file that was linked here must not be written to.
    is_foreign = has_second_name(descriptor) and read_at(descriptor, len(_MARK), 0) != _MARK
    if is_foreign or not is_own_part(descriptor, path.parent):
        raise OSError("this user has not written it; run the receiver as its owner, or delete it")
    return descriptor


def release_list(descriptor: int) -> None:
    """Leave a list to the next run."""
    with suppress(OSError):
        unlock_file(descriptor)  # a forked worker may have a copy of the descriptor
    with suppress(OSError):
        os.close(descriptor)


def warn_of_damage(path: Path) -> None:
    """Log that a line of a list cannot be read."""
    _logger.warning("%s has a damaged line: look for unhandled files in its directory", shown(path))


def shown(path: Path) -> str:
    """Return a path as a log may show it."""
    return one_line(str(path))
