"""The hidden files of unfinished transfers in a directory: a part file with the data, and a note that describes it."""

import contextlib
import hashlib
import json
import os
import stat
import threading
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.files.bounded_files import read_text
from dep2p.base.seams import time
from dep2p.base.system.files import NO_FOLLOW, NO_WAIT
from dep2p.base.system.locks import lock_file
from dep2p.base.system.permissions import is_own

CLAIMING: Final = threading.Lock()
"""Held while a transfer finds its part, so that no other one in this process renames a file over it meanwhile."""


class UnfinishedFile(NamedTuple):
    """A file of which a directory holds a part."""

    peer: str
    name: str
    held_bytes: int
    size_bytes: int


def part_path(directory: Path, peer: str, name: str, size_bytes: int) -> Path:
    """Return where a file's part is kept. The size keeps apart two different files of one name that come at once."""
    key = hashlib.sha256(f"{peer}\0{name}\0{size_bytes}".encode()).hexdigest()[:16]
    return directory / f".dep2p-{key}.part"


def note_path(part: Path) -> Path:
    """Return where the note about a part is kept."""
    return part.with_suffix(".json")


def write_note(part: Path, peer: str, name: str, size_bytes: int) -> None:
    """Describe a part file. Raises ``OSError``."""
    fields = {"peer": peer, "name": name, "size_bytes": size_bytes, "part": part.name, "started_s": int(time.time())}
    # In a directory that other users may write to, the name can be their link: it is replaced, never written to.
    note_path(part).unlink(missing_ok=True)
    descriptor = os.open(note_path(part), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(json.dumps(fields, ensure_ascii=False) + "\n")


def unfinished(directory: Path) -> list[UnfinishedFile]:
    """List the transfers that can be resumed in a directory, also those that are running."""
    found: list[UnfinishedFile] = []
    for note in sorted(directory.glob(".dep2p-*.json")):
        try:
            # Without NO_WAIT, a FIFO under that name would stop every transfer.
            with os.fdopen(os.open(note, os.O_RDONLY | NO_FOLLOW | NO_WAIT), "rb") as file:
                if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                    continue
                fields = json.loads(read_text(file))
            peer, name, size_bytes = str(fields["peer"]), str(fields["name"]), int(fields["size_bytes"])
            part = part_path(directory, peer, name, size_bytes)
            if note == note_path(part):
                found.append(UnfinishedFile(peer, name, part.stat().st_size, size_bytes))
        except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError):
            continue  # a note without its part, or a foreign file: nothing to resume
    return found


def clear_other_versions(directory: Path, peer: str, name: str, *, heir: Path | None = None) -> None:
    """Remove the parts that a member has left under a name, since a file that changed its size would never use them.

    ``heir``: the part of the version that comes now. If it does not exist, the largest of the others takes its place,
    so that a file which has only grown resumes. The parts of running transfers stay.
    """
    versions = [each for each in unfinished(directory) if (each.peer, each.name) == (peer, name)]
    for version in sorted(versions, key=lambda each: -each.held_bytes):
        part = part_path(directory, peer, name, version.size_bytes)
        if part == heir:
            continue
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            descriptor = os.open(part, os.O_RDWR | NO_FOLLOW | NO_WAIT)
            stack.callback(os.close, descriptor)
            lock_file(descriptor, wait=False)
            if not is_own_part(descriptor) or not is_at(descriptor, part):
                continue
            note_path(part).unlink()
            if heir is None or os.path.lexists(heir):
                part.unlink()
            else:
                part.rename(heir)


def is_own_part(descriptor: int) -> bool:
    """False for a part file that another user made, or that is another file under a second name."""
    status = os.fstat(descriptor)
    return stat.S_ISREG(status.st_mode) and status.st_nlink == 1 and is_own(status)


def is_at(descriptor: int, path: Path) -> bool:
    """Whether an open file still has that path."""
    ours = os.fstat(descriptor)
    try:
        there = os.stat(path, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return (ours.st_dev, ours.st_ino) == (there.st_dev, there.st_ino)
