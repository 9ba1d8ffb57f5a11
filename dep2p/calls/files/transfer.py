"""What the two sides of a file transfer share."""

import inspect
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from os.path import expanduser
from pathlib import Path
from typing import Final, Protocol

from dep2p.base.arguments import WrongTypeError
from dep2p.control.replies import StreamFlow
from dep2p.types import PeerId

TRANSFERS_PER_PEER_MAX: Final = 4
"""The files of one member that a receiver takes at a time."""
END_S: Final = 5.0
"""How long each side waits for the other's end of the stream after the verdict."""
HASH_BYTES_PER_S_MIN: Final = 20_000_000
"""A slow disk's rate: it bounds how long the other side reads back its earlier bytes."""


@dataclass(frozen=True, slots=True)
class FolderTotals:
    """The files of a folder's transfer."""

    files: int
    """All files, apart from the skipped ones."""
    sent_files: int
    """Those that have been sent and stored so far."""
    unchanged_files: int
    """Those that the receiver had already."""
    skipped: int
    """The files and directories that do not arrive."""


@dataclass(frozen=True, slots=True)
class FileTransfer:
    """The progress or the result of the transfer of one file, or of a whole folder."""

    path: Path
    """The file on this machine. At the receiver it appears only when the transfer is complete."""
    peer: PeerId
    """The other member."""
    size_bytes: int
    """The size of the whole file."""
    done_bytes: int
    """The bytes sent or received so far, including those of earlier attempts."""
    started_at_bytes: int
    """The offset at which this call, or the receiver's last stream, began.
    It equals ``size_bytes`` if the receiver already had the file. Of a folder: the bytes that needed no sending."""
    seconds: float = 0.0
    """In a result: how long this call, or the receiver's last stream, took."""
    sha256: str = ""
    """In a result: the verified checksum, in hex. A folder has none."""
    folder: FolderTotals | None = None
    """Of a folder, whose bytes are those of all its files; None for a file."""
    reused_bytes: int = 0
    """In the result for a single file: the bytes after ``started_at_bytes`` that did not travel, because the receiver's
    earlier version had them."""


OnProgress = Callable[[FileTransfer], object]


def local_path(path: Path | str) -> Path:
    """Expand a leading ``~`` as a shell does. Unlike `Path.expanduser`, this accepts a name such as ``~draft.txt``."""
    return Path(expanduser(path))


def source_path(path: Path | str) -> Path:
    """Return the path to send. `Path` takes an empty one, as of an unset variable, for the whole current directory."""
    if path == "":
        raise ValueError('the path to send is empty: name a file or a folder, or "." for the current directory')
    return local_path(path)


def check_progress(progress: object, argument: str = "FileTransfer") -> None:
    """Refuse a progress callback that would fail, or would never run, in the middle of a transfer."""
    if progress is not None and (not callable(progress) or inspect.iscoroutinefunction(progress)):
        raise WrongTypeError(f"progress must be a plain def that takes a {argument}")


class TransferStream(Protocol):
    """What a transfer needs of the stream of a node or a client."""

    @property
    def peer(self) -> PeerId: ...

    @property
    def sent_bytes(self) -> int:
        """A count that rises while sent data flows."""
        ...

    async def flow(self) -> StreamFlow: ...

    def __aiter__(self) -> AsyncIterator[bytes]: ...

    async def send(self, item: bytes) -> None: ...

    async def send_eof(self) -> None: ...

    async def aclose(self) -> None: ...
