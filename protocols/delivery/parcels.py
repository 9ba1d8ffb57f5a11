"""The wire format of store and forward, with which author and reader need not be online together. Pure.

The author uploads parcels to a holder, and gets back each reader's cursor: its signed acknowledgement
(docs/spec/delivery.md §7).
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final

from msgspec import DecodeError, Meta, Struct, msgpack

from dep2p.errors import ProtocolError
from dep2p.protocols.delivery.lanes import JOB_LANES
from dep2p.protocols.delivery.records import GAPS_MAX, RECORDS_MAX, TopicRecord
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.protocols.wire.compression import Compression, Zstd
from dep2p.protocols.wire.frame import COMPRESSED, HEADER, VERSION, Frame, FrameType
from dep2p.protocols.wire.payload import compressed_body

SIGNATURE_BYTES: Final = 64
ADDRESSES_MAX: Final = 64
"""The most lanes that one parcel or one upload may address."""
CURSOR_BYTES_MAX: Final = 49_152
PARCEL_RECORDS_MAX: Final = RECORDS_MAX - 1
"""The most messages in a parcel. A signature covers `RECORDS_MAX` items, of which one is the parcel as a whole."""
PARCEL_BYTES: Final = 32_768

_Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
_Member = Annotated[bytes, Meta(min_length=38, max_length=38)]
_Lane = Annotated[int, Meta(ge=0, lt=JOB_LANES.stop)]
_Cursor = Annotated[bytes, Meta(max_length=CURSOR_BYTES_MAX)]


class ParcelAddress(Struct, array_like=True, frozen=True):
    """One reader of a parcel, and the numbers that the parcel's messages have in the author's lane for that reader."""

    reader: _Member
    lane: _Lane
    first: _Count
    """The number that the parcel's first message has in this lane. The other messages are numbered consecutively."""
    settled: _Count
    """The author will not send any message up to this number again, as in `Hello.settled`."""


class Parcel(Struct, array_like=True, omit_defaults=True, frozen=True):
    """A batch of one author's consecutive messages for the same readers. The author's signature precedes it."""

    addresses: Annotated[Sequence[ParcelAddress], Meta(min_length=1, max_length=ADDRESSES_MAX)]
    records: Annotated[list[TopicRecord], Meta(min_length=1, max_length=PARCEL_RECORDS_MAX)]
    ages_s: list[_Count]
    left_s: list[_Count]
    """The rest of each record's time to live."""
    gaps: Annotated[dict[str, _Count], Meta(max_length=GAPS_MAX)] = {}
    """Counts of the messages that the reader has lost, as in `RecordBatch.gaps`. A parcel with gaps has only one
    address."""
    gaps_id: _Count = 0
    has_default_ttl: list[bool] = []
    """As in `RecordBatch`. `default_ttl_flags` expands it."""
    deadlines_ms: list[_Count | None] = []
    """If a record has a deadline: for each, the milliseconds from the parcel's packing until then, or None."""

    @property
    def ttl_s(self) -> int:
        """For how long after its packing a holder keeps the parcel."""
        return max(1, *self.left_s)

    def __post_init__(self) -> None:
        count = len(self.records)
        if not len(self.ages_s) == len(self.left_s) == count or len(self.has_default_ttl) not in (0, 1, count):
            raise ValueError("its times do not match its records")
        if len(self.deadlines_ms) not in (0, count):
            raise ValueError("its deadlines do not match its records")
        if any(each.first + count - 1 > NUMBER_MAX for each in self.addresses):
            raise ValueError("its numbers are too high")
        if any(each.author or each.served is not None or not each.run for each in self.records):
            raise ValueError("a record lacks its run, or has a field that a node may send only to itself")


class ParcelUpload(Struct, array_like=True, omit_defaults=True):
    """An author's request to a holder to store parcels. The response has a `LaneReport` for each lane that it names."""

    parcels: list[bytes]
    asked: Annotated[list[tuple[_Member, _Lane]], Meta(max_length=ADDRESSES_MAX)] = []
    is_recall: bool = False
    """Whether the holder must first delete the parcels that it has for the lanes in ``asked``."""
    packed_s: Annotated[float, Meta(ge=-1e12, le=1e12)] | None = None
    """If a parcel has deadlines: when they were packed, on the holder's clock."""


class LaneReport(Struct, array_like=True, omit_defaults=True):
    """A holder's report to an author on the progress of one lane.

    A reader sends its acknowledgement in the same form. It sets only the cursor, and ``member`` is then the author.
    """

    member: _Member
    lane: _Lane
    cursor: _Cursor = b""
    """The reader's signature, followed by its acknowledgement of the lane's messages (`RunOutcomes.cursor`)."""
    held: tuple[bytes, _Count] | None = None
    """If the author has asked about this lane: the run and the number of the last message that the holder has
    stored."""
    is_absent: bool = False
    is_refused: bool = False
    """Whether the holder refuses this lane for now, so that the author must send its messages directly."""
    is_forgotten: bool = False
    """Whether a recall has succeeded: the holder deleted the parcels before it had sent any to the reader."""


def decoded[T](data: bytes, kind: type[T]) -> T:
    """Decode MessagePack as the type ``kind``. Raises :class:`ProtocolError` if it is malformed."""
    try:
        return msgpack.decode(data, type=kind)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"a message of store and forward is malformed: {error}") from None


def forwarding_frame(kind: FrameType, content: object, compression: Compression | None = None) -> bytes:
    """Encode a frame of store and forward, whose ``content`` is a `ParcelUpload` or a list of `LaneReport`."""
    flags, body = compressed_body(compression, msgpack.encode(content))
    return HEADER.pack(VERSION, kind, flags, 0, len(body)) + body


def decode_upload(frame: Frame, zstd: Zstd | None) -> tuple[ParcelUpload, list[Parcel]]:
    """Decode an upload and its parcels. Raises :class:`ProtocolError`."""
    if frame.type != FrameType.REQUEST or frame.flags & ~(0 if zstd is None else COMPRESSED):
        raise ProtocolError(f"a frame of type 0x{frame.type:02x} with the flags 0x{frame.flags:04x} is no upload")
    upload = decoded(
        zstd.decompress(frame.payload) if zstd is not None and frame.flags else frame.payload, ParcelUpload
    )
    parcels = [decoded(each[SIGNATURE_BYTES:], Parcel) for each in upload.parcels]
    if len({(one.reader, one.lane) for each in parcels for one in each.addresses}) > ADDRESSES_MAX:
        raise ProtocolError(f"an upload has more than {ADDRESSES_MAX} lanes")
    return upload, parcels


def signed_with(records: Sequence[TopicRecord], realm_id: str, encoded: bytes) -> list[TopicRecord]:
    """Return the items that a parcel's signature covers: each record, since a capture stores them separately, and the
    whole parcel."""
    return [*records, TopicRecord("", bytes(8), b"", realm_id.encode() + encoded)]


def cursor_text(realm_id: str, author: str, lane: int, cursor: bytes) -> bytes:
    """Return the bytes that a reader signs to acknowledge messages of an author's lane."""
    return f"dep2p cursor {realm_id} {author} {lane} ".encode() + cursor


def shared_runs[K](pages: Mapping[K, Sequence[tuple[int, bytes, int]]]) -> Iterator[tuple[dict[K, int], int]]:
    """Divide the next messages of several lanes into parcels, so that lanes share a parcel for their common messages.

    ``pages`` lists each lane's messages as (number in the lane, seqno, size). For each parcel, this yields the index of
    its first message in the list of each lane that it serves, and how many messages it has. No lane is reordered.

    >>> list(shared_runs({"all": [(1, b"a", 9), (2, b"b", 9), (3, b"c", 9)], "some": [(7, b"b", 9), (8, b"c", 9)]}))
    [({'all': 0}, 1), ({'all': 1, 'some': 0}, 2)]
    """
    rest = {lane: deque(page) for lane, page in pages.items()}
    starts, expected, count, size = dict[K, int](), dict[K, int](), 0, 0
    while heads := {lane: page[0] for lane, page in rest.items() if page}:
        seqno, more = min(each[1:] for each in heads.values())
        numbers = {lane: head[0] for lane, head in heads.items() if head[1] == seqno}
        if numbers != expected or count >= PARCEL_RECORDS_MAX or size + more > PARCEL_BYTES:
            if count:
                yield starts, count
            starts, count, size = {lane: len(pages[lane]) - len(rest[lane]) for lane in numbers}, 0, 0
        expected, count, size = {lane: rest[lane].popleft()[0] + 1 for lane in numbers}, count + 1, size + more
    if count:
        yield starts, count
