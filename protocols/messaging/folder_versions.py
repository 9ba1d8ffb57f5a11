"""The versions of a shared folder, and the messages about them (docs/spec/shared-folders.md). Pure.

Each step is verified by the one before it, so any member may be the source:

    the sharer's signed value  ->  digest  ->  root  ->  blocks of the manifest  ->  blocks of the files

The *manifest* lists all entries, and the names of each file's blocks. It is cut into blocks like a file, so a small
change of a large folder costs little of it. The *root* is the list of those blocks, and the *digest* is its SHA-256.
"""

import hashlib
import hmac
from collections.abc import Iterator, Sequence
from enum import Enum, IntEnum
from itertools import chain
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from dep2p.protocols.messaging.file_blocks import BLOCK_NAME_BYTES, block_length, cut
from dep2p.protocols.messaging.file_names import check_entry_path, check_link
from dep2p.types import PeerId

ENTRIES_MAX: Final = 2_000_000
MANIFEST_BYTES_MAX: Final = 256 << 20
ROOT_BYTES_MAX: Final = 2 << 20
FILE_BLOCK_BYTES: Final = 65_536
_MANIFEST_BLOCK_BYTES: Final = 16_384
BLOCK_BYTES_MAX: Final = 4 * FILE_BLOCK_BYTES
COUNT_BYTES: Final = 4
"""The size of a number on a stream."""

_Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class EarlierVersion(Struct, frozen=True):
    """A version that some follower has had."""

    digest: _Digest
    sharer: str


class SharedVersion(Struct, frozen=True):
    """The value of ``folders.NAME.version``."""

    digest: _Digest
    before: EarlierVersion | None = None
    """What a follower without any version takes while nobody has this one."""


class FollowerReport(Struct, frozen=True):
    """The value of ``folders.NAME.members.MEMBER``."""

    version: Annotated[str, Meta(max_length=64)] | None = None
    since_s: Annotated[float, Meta(ge=0, le=2**40)] | None = None
    """When it switched to that version, by its own clock."""
    error: Annotated[str, Meta(max_length=1_024)] = ""
    is_following: bool = True


class SourceAnswer(Enum):
    """The first byte that a source sends."""

    SERVES = b"+"
    IS_BUSY = b"w"
    """It has the version, and serves others first."""
    FETCHES = b"s"
    """It lacks the version, is no leaf, and follows the folder without an error."""
    LACKS = b"-"


class EntryKind(IntEnum):
    """What an entry of a manifest is."""

    DIRECTORY = 0
    FILE = 1
    EXECUTABLE = 2
    LINK = 3


class ManifestEntry(Struct, frozen=True, array_like=True, gc=False):
    """``content``: the names of a file's blocks, or a link's target."""

    path: str
    kind: EntryKind
    content: bytes = b""

    @property
    def is_file(self) -> bool:
        """Whether it has blocks."""
        return self.kind in (EntryKind.FILE, EntryKind.EXECUTABLE)

    @property
    def size_bytes(self) -> int:
        """The size of a file, and 0 for any other entry."""
        return sum(block_length(name) for name, _ in blocks_in(self.content)) if self.is_file else 0


_MANIFEST: Final = msgspec.msgpack.Decoder(
    tuple[Literal[1], Annotated[list[ManifestEntry], Meta(max_length=ENTRIES_MAX)]]
)


def blocks_in(listed: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the name of each block of a list, with its offset."""
    offset = 0
    for at in range(0, len(listed), BLOCK_NAME_BYTES):
        yield (name := listed[at : at + BLOCK_NAME_BYTES]), offset
        offset += block_length(name)


def check_blocks(listed: bytes) -> int:
    """Return the bytes of a list's blocks. Raises ``ValueError`` for a malformed one."""
    sizes = [block_length(name) for name, _ in blocks_in(listed)]
    if len(listed) % BLOCK_NAME_BYTES or not all(0 < each <= BLOCK_BYTES_MAX for each in sizes):
        raise ValueError("a list of blocks is malformed")
    return sum(sizes)


def check_size(entries: int, manifest_bytes: int) -> None:
    """Raise ``ValueError`` beyond the limits of a version."""
    if entries > ENTRIES_MAX or manifest_bytes > MANIFEST_BYTES_MAX:
        raise ValueError(
            f"a version has at most {ENTRIES_MAX:,} entries, and {MANIFEST_BYTES_MAX >> 20} MiB of paths and "
            "checksums: share it as several folders"
        )


def encode_manifest(entries: Sequence[ManifestEntry]) -> tuple[bytes, bytes]:
    """Return the manifest and its root. Raises ``ValueError`` if it is too large."""
    manifest = msgspec.msgpack.encode((1, entries))
    check_size(len(entries), len(manifest))
    return manifest, b"".join(chain.from_iterable(cut([manifest], _MANIFEST_BLOCK_BYTES)))


def parse_manifest(manifest: bytes) -> list[ManifestEntry]:
    """Return the entries. Raises ``ValueError`` unless all stay inside the version, and some are files.

    Each entry's parent must be listed before it as a directory. So nothing lies below a link, which `check_link` needs.
    """
    try:
        entries: list[ManifestEntry] = _MANIFEST.decode(manifest)[1]
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"it is malformed, too large, or of a later release: {error}") from None
    kinds = {"": EntryKind.DIRECTORY}
    for each in entries:
        try:
            if kinds.get(check_entry_path(each.path).rpartition("/")[0]) is not EntryKind.DIRECTORY:
                raise ValueError("it is not in a listed directory")
            if each.path in kinds:
                raise ValueError("it is listed twice")
            if each.kind is EntryKind.LINK:
                check_link(each.path, each.content.decode())
            else:
                check_blocks(each.content)
        except ValueError as error:
            raise ValueError(f"{each.path[:200]!r}: {error}") from None
        kinds[each.path] = each.kind
    if not any(each.is_file for each in entries):
        raise ValueError("it has no file")
    return entries


def digest_of(root: bytes) -> str:
    """Return the digest of a version. Whoever has it may fetch the files."""
    return hashlib.sha256(root).hexdigest()


def id_of(digest: str) -> str:
    """Return the public name of a version, which does not tell its digest."""
    return hashlib.sha256(digest.encode()).hexdigest()[:16]


def proof_of(digest: str, asker: PeerId) -> bytes:
    """Return what a follower shows to a source. The digest itself would reach neighbours that may not have it."""
    return hmac.digest(digest.encode(), asker.encode(), "sha256")
