"""The pages of a folder, which follow its OFFER and ANSWER on one stream (docs/spec/file-transfer.md).

A page has up to four rounds. Each side ends its part of a round with TURN:

    round     sender                              receiver
    list      ENTRY …                  ─────────▶
                                       ◀───────── WANT, ASK or REFUSED …   nothing for an entry that it has
    digests   DIGEST …                 ─────────▶                          only after an ASK
                                       ◀───────── WANT or REFUSED …
    blocks    CUT, BLOCKS …, …         ─────────▶                          only after a WANT with a size of blocks
                                       ◀───────── GAPS …                   nothing for a file that must travel whole
    data      BEGIN, DATA …, END …     ─────────▶                          only after a WANT
                                       ◀───────── STORED or REFUSED …

The receiver's last TURN confirms the page. No file waits for an answer of its own, so distance costs a new page two
round trips. `PageRounds` is the pure core of both sides: each shows it the records of both directions.
"""

from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Annotated, Final

import cbor2
import msgspec
from msgspec import Meta

from dep2p.base.encoding.cbor import Bounds, item_end
from dep2p.errors import ProtocolError
from dep2p.protocols.messaging.file_blocks import (
    BLOCK_BYTES_MAX,
    BLOCK_BYTES_MIN,
    BLOCKS_MAX,
    LIST_BYTES_MAX,
    AskedGaps,
)
from dep2p.protocols.messaging.file_transfer import DATA_ITEM_BYTES_MAX, FILE_BYTES_MAX, SHA256_BYTES, TEXT_BYTES_MAX

PAGE_ENTRIES_MAX: Final = 1_000
FOLDER_ENTRIES_MAX: Final = 10_000_000
"""The files and directories of one folder."""
ITEM_BYTES_MAX: Final = 2 * DATA_ITEM_BYTES_MAX
_ITEM_BYTES: Final = 65_536
"""An item is closed at this size, since the receiver can store nothing of it before its last byte."""
_RECORD_BYTES: Final = 48
_BOUNDS: Final = Bounds(depth_max=2, entries_max=4_096)

_Index = Annotated[int, Meta(ge=0, lt=PAGE_ENTRIES_MAX)]
_Size = Annotated[int, Meta(ge=0, le=FILE_BYTES_MAX)]
_Time = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_List = Annotated[bytes, Meta(max_length=LIST_BYTES_MAX)]
_Sha256 = Annotated[bytes, Meta(min_length=SHA256_BYTES, max_length=SHA256_BYTES)]


class _FolderRecord(msgspec.Struct, array_like=True, frozen=True):
    pass


class EntryRecord(_FolderRecord, frozen=True, tag=0):
    """A file, or with a ``size`` of None a directory or a link. ``path`` begins below the folder, and is unchecked."""

    path: str
    size: _Size | None
    mtime_ns: _Time
    is_executable: bool = False
    link: str | None = None
    """The target of a link, unchecked too."""


class DigestRecord(_FolderRecord, frozen=True, tag=1):
    """The checksum of the sender's whole file."""

    index: _Index
    sha256: _Sha256


class BeginRecord(_FolderRecord, frozen=True, tag=2):
    """A file's data follows from ``offset``. It may have changed since it was listed, so size and time come again."""

    index: _Index
    size: _Size
    mtime_ns: _Time
    offset: _Size
    kept_bytes: _Size = 0
    """Unless this is 0, the data is that of the receiver's GAPS, and so many bytes lie between them."""


class DataRecord(_FolderRecord, frozen=True, tag=3):
    """The next bytes of the file."""

    data: Annotated[bytes, Meta(min_length=1, max_length=DATA_ITEM_BYTES_MAX)]


class EndRecord(_FolderRecord, frozen=True, tag=4):
    """The checksum of the whole file, or None if the sender gives the file up."""

    sha256: _Sha256 | None


class FinishRecord(_FolderRecord, frozen=True, tag=5):
    """The folder has no further page. ``skipped`` counts the entries that have not arrived."""

    skipped: _Size


class TurnRecord(_FolderRecord, frozen=True, tag=6):
    """This side has ended its part of the round."""


class WorkingRecord(_FolderRecord, frozen=True, tag=7):
    """This side advances. The receiver names the bytes that it holds of the file that is arriving."""

    held_bytes: _Size = 0


class WantRecord(_FolderRecord, frozen=True, tag=8):
    """The receiver lacks a file. It holds the first ``offset`` bytes, whose checksum is ``sha256``."""

    index: _Index
    offset: _Size = 0
    sha256: _Sha256 | None = None
    block_bytes: Annotated[int, Meta(ge=BLOCK_BYTES_MIN, le=BLOCK_BYTES_MAX)] | None = None
    """If it has an earlier version: the size of the blocks that the sender may list."""


class AskRecord(_FolderRecord, frozen=True, tag=9):
    """The receiver's file differs only in its time, so the checksum must decide."""

    index: _Index


class StoredFileRecord(_FolderRecord, frozen=True, tag=10):
    """A file has its name."""

    index: _Index


class RefusedRecord(_FolderRecord, frozen=True, tag=11):
    """The receiver skips an entry. ``code`` is that of a verdict."""

    index: _Index
    code: Annotated[str, Meta(max_length=32)]
    text: Annotated[str, Meta(max_length=TEXT_BYTES_MAX)]


class AbortRecord(_FolderRecord, frozen=True, tag=12):
    """The receiver cannot go on with the folder. ``code`` is that of a verdict."""

    code: Annotated[str, Meta(max_length=32)]
    text: Annotated[str, Meta(max_length=TEXT_BYTES_MAX)]


class CutRecord(_FolderRecord, frozen=True, tag=13):
    """The list of a file's blocks follows, from ``offset`` to the size in its ENTRY."""

    index: _Index
    offset: _Size


class BlocksRecord(_FolderRecord, frozen=True, tag=14):
    """The next piece of that list."""

    listed: _List


class GapsRecord(_FolderRecord, frozen=True, tag=15):
    """The next piece of what the receiver lacks of a listed file. It is empty if nothing is missing."""

    index: _Index
    listed: _List


_EitherRecord = TurnRecord | WorkingRecord
_FileRecord = DigestRecord | CutRecord | BlocksRecord | BeginRecord | DataRecord | EndRecord
SenderRecord = EntryRecord | _FileRecord | FinishRecord | _EitherRecord
ReceiverRecord = WantRecord | AskRecord | GapsRecord | StoredFileRecord | RefusedRecord | AbortRecord | _EitherRecord
FolderRecord = SenderRecord | ReceiverRecord
_FROM_SENDER: Final = list[SenderRecord]
_FROM_RECEIVER: Final = list[ReceiverRecord]


def packed(records: Iterable[FolderRecord]) -> Iterator[bytes]:
    """Encode records as the items of a stream."""
    item: list[FolderRecord] = []
    size_bytes = 0
    for record in records:
        item.append(record)
        size_bytes += weight(record)
        if size_bytes >= _ITEM_BYTES:
            yield _encoded(item)
            item, size_bytes = [], 0
    if item:
        yield _encoded(item)


def weight(record: FolderRecord) -> int:
    """Estimate the bytes of a record."""
    match record:
        case DataRecord(text) | BlocksRecord(text) | GapsRecord(_, text) | RefusedRecord(_, _, text):
            return _RECORD_BYTES + len(text)
        case EntryRecord():
            return _RECORD_BYTES + len(record.path) + len(record.link or "")
        case _:
            return _RECORD_BYTES


def _encoded(records: list[FolderRecord]) -> bytes:
    return cbor2.dumps(msgspec.to_builtins(records, builtin_types=(bytes,)))


def _decoded[T](item: bytes, kind: type[T]) -> T:
    if item_end(item, 0, min(len(item), ITEM_BYTES_MAX), _BOUNDS, "file transfer") != len(item):
        raise ProtocolError("file transfer: bytes follow the records of an item")
    try:
        return msgspec.convert(cbor2.loads(item), kind, builtin_types=(bytes,))
    except (ValueError, cbor2.CBORError, msgspec.ValidationError) as error:
        raise ProtocolError(f"file transfer: a record is invalid: {error}") from None


def sender_records(item: bytes) -> list[SenderRecord]:
    """Decode an item of the sender. Raises :class:`ProtocolError`."""
    return _decoded(item, _FROM_SENDER)


def receiver_records(item: bytes) -> list[ReceiverRecord]:
    """Decode an item of the receiver. Raises :class:`ProtocolError`."""
    return _decoded(item, _FROM_RECEIVER)


class FolderRound(Enum):
    """What the sender sends now."""

    LIST = "the list"
    DIGESTS = "the digests"
    BLOCKS = "the blocks"
    DATA = "the data"
    FINISHED = "the end"


class PageRounds:
    """Checks the order and the bounds of the records on one stream. Each method raises :class:`ProtocolError`."""

    def __init__(self) -> None:
        self.round: FolderRound = FolderRound.LIST
        self.is_senders_turn: bool = True
        self.asked: set[int] = set()
        self.wanted: dict[int, WantRecord] = {}
        self.gaps: dict[int, AskedGaps] = {}
        """Of the files that need not travel whole."""
        self._sizes: list[int] = []
        """Of the entries of the page."""
        self._all_listed = self._gaps_count = 0
        self._cut: dict[int, int] = {}
        """The offset at which the list of each file's blocks begins."""
        self._begun: set[int] = set()
        self._left_bytes: int | None = None
        """What is missing of the file that has begun; None between files."""

    def from_sender(self, record: SenderRecord) -> None:
        """Take the next record of the sender."""
        if not self.is_senders_turn:
            raise self._unexpected(record)
        match record, self.round:
            case DataRecord(data), _ if self._left_bytes is not None and len(data) <= self._left_bytes:
                self._left_bytes -= len(data)
            case EntryRecord(), FolderRound.LIST if self._listed < PAGE_ENTRIES_MAX:
                self._sizes.append(record.size or 0)
                self._all_listed += 1
                if self._all_listed > FOLDER_ENTRIES_MAX:
                    raise ProtocolError(f"file transfer: a folder has at most {FOLDER_ENTRIES_MAX:,} entries")
            case CutRecord(), FolderRound.BLOCKS if self._may_cut(record):
                self._cut[record.index] = record.offset
            case BlocksRecord(), FolderRound.BLOCKS if self._cut:
                pass
            case BeginRecord(), FolderRound.DATA if self._may_begin(record):
                self._begun.add(record.index)
                self._left_bytes = record.size - record.offset - record.kept_bytes
            case EndRecord(sha256), _ if self._left_bytes == 0 or (self._left_bytes and sha256 is None):
                self._left_bytes = None
            case DigestRecord(index), FolderRound.DIGESTS if index in self.asked:
                self.asked.remove(index)
            case TurnRecord(), _ if self._left_bytes is None:
                self.is_senders_turn = False
            case FinishRecord(), FolderRound.LIST if not self._listed:
                self.round, self.is_senders_turn = FolderRound.FINISHED, False
            case WorkingRecord(), _:
                pass
            case _:
                raise self._unexpected(record)

    @property
    def _listed(self) -> int:
        return len(self._sizes)

    def _may_cut(self, cut: CutRecord) -> bool:
        want = self.wanted.get(cut.index)
        if want is None or want.block_bytes is None or cut.index in self._cut:
            return False
        return cut.offset in (0, want.offset) and cut.offset < self._sizes[cut.index]

    def _may_begin(self, begin: BeginRecord) -> bool:
        index, want = begin.index, self.wanted.get(begin.index)
        if want is None or self._left_bytes is not None or index in self._begun:
            return False
        if not begin.kept_bytes:
            return begin.offset in (0, want.offset) and begin.offset <= begin.size
        gaps = self.gaps.get(index)
        agreed = None if gaps is None else (self._sizes[index], self._cut[index], gaps.kept_bytes)
        return agreed == (begin.size, begin.offset, begin.kept_bytes)

    def _add_gaps(self, index: int, listed: bytes) -> None:
        gaps = self.gaps.setdefault(index, AskedGaps(self._cut[index], self._sizes[index]))
        self._gaps_count -= len(gaps.gaps)
        gaps.add(listed)
        self._gaps_count += len(gaps.gaps)
        if self._gaps_count > BLOCKS_MAX:
            raise ProtocolError(f"file transfer: a page has at most {BLOCKS_MAX:,} gaps")

    def from_receiver(self, record: ReceiverRecord) -> None:
        """Take the next record of the receiver."""
        is_answering = not self.is_senders_turn
        match record, self.round:
            case StoredFileRecord(index), FolderRound.DATA if index in self._begun:
                pass
            case WantRecord(index), FolderRound.LIST | FolderRound.DIGESTS if is_answering and index < self._listed:
                self.wanted[index] = record
            case AskRecord(index), FolderRound.LIST if is_answering and index < self._listed:
                self.asked.add(index)
            case GapsRecord(index, listed), FolderRound.BLOCKS if index in self._cut:
                self._add_gaps(index, listed)
            case RefusedRecord(index), _ if index < self._listed:
                pass
            case TurnRecord(), _ if is_answering and self.round is not FolderRound.FINISHED:
                self._next_round()
            case WorkingRecord() | AbortRecord(), _:
                pass
            case _:
                raise self._unexpected(record)

    @property
    def is_last_round(self) -> bool:
        """Whether the receiver's next TURN would confirm the page."""
        has_digests_ahead = self.round is FolderRound.LIST and bool(self.asked)
        return self.round is FolderRound.DATA or not (has_digests_ahead or self.wanted)

    def _next_round(self) -> None:
        self.is_senders_turn = True
        if self.is_last_round:
            self.round, self._sizes, self.asked, self.wanted, self._begun = FolderRound.LIST, [], set(), {}, set()
            self.gaps, self._cut, self._gaps_count = {}, {}, 0
        elif self.round is FolderRound.LIST and self.asked:
            self.round = FolderRound.DIGESTS
        elif self.round is not FolderRound.BLOCKS and any(each.block_bytes for each in self.wanted.values()):
            self.round = FolderRound.BLOCKS
        else:
            self.round = FolderRound.DATA

    def _unexpected(self, record: FolderRecord) -> ProtocolError:
        name = type(record).__name__.removesuffix("Record").removesuffix("File").upper()
        return ProtocolError(f"file transfer: {name} does not fit into {self.round.value} of a folder")
