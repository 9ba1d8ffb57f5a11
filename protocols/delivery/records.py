"""Published messages as the log stores them, and the frame in which several travel together. Pure.

A record has no signature. The sender signs each frame as it sends it, so a backlog of single readings shares
signatures as a burst does, and the disk holds none (docs/spec/delivery.md).
"""

from collections.abc import Sequence
from enum import IntEnum
from itertools import accumulate, pairwise
from typing import Annotated, Final

from msgspec import DecodeError, Meta, Struct, msgpack, structs

from dep2p.errors import ProtocolError
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.protocols.wire.compression import Compression, Zstd
from dep2p.protocols.wire.frame import COMPRESSED, HEADER, VERSION, Frame, FrameType
from dep2p.protocols.wire.payload import compressed_body

RECORDS_MAX: Final = 256
"""Records in one frame: as many as share a signature."""
GAPS_MAX: Final = 16
RECORD_OVERHEAD_BYTES: Final = 16_384
"""More than a frame and a parcel add to the data and headers of their only record."""

_Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
GapCounts = Annotated[dict[str, _Count], Meta(max_length=GAPS_MAX)]
_ACK_REQUESTS: Final = int(FrameType.ACK_REQUESTS)


PASSED_ON: Final = "another member has taken it over"
NO_GROUP: Final = b""
"""As `TopicRecord.group`: each group gets a copy of its own."""
_BEFORE_GROUP: Final = ".*."
"""No topic contains it."""
NOT_CAPTURED: Final = "no queue there captures the topic now"
"""The rejection of a message that is due at a capture which has ended. Its author keeps it for another."""


class CopyPurpose(IntEnum):
    """For which of a member's readers a record is."""

    READERS = 0
    """All. It is due at a capture if its headers say so."""
    ALSO_CAPTURES = 1
    """All. It is due at a capture that its author learnt of later."""
    ONLY_CAPTURES = 2
    NO_CAPTURES = 3
    """A capture gets a copy of its own, because this one is out of its author's order, or is inherited."""
    ONLY_SEATS = 4
    """From a node to itself: it came while no program ran, so it waits for none that lacks a seat."""


class TopicRecord(Struct, array_like=True, omit_defaults=True, gc=False):
    """One published message."""

    topic: Annotated[str, Meta(min_length=1)]
    seqno: Annotated[bytes, Meta(min_length=8, max_length=8)]
    headers: bytes
    """Encoded as in pub/sub."""
    data: bytes
    """The payload, sealed if its topic is."""
    is_from_client: bool = False
    """Whether an MQTT client published it. Nobody holds a receipt then."""
    author: str = ""
    """Set when a node keeps a received message for its own programs, and when the data is a leaf's parcel."""
    served: tuple[str, ...] | None = None
    """The members that have it, in a message that was lost before its author knew all readers. It is never sent."""
    sent_to: bytes | None = None
    """The marks of the members that get it, among which a group chooses. Empty for a single one; None if not known."""
    run: Annotated[bytes, Meta(max_length=8)] = b""
    """Set if a hub may forward the message: see `RunOutcomes`."""
    purpose: CopyPurpose = CopyPurpose.READERS
    group: Annotated[bytes, Meta(max_length=8)] | None = None
    """The key of the group whose job it is, and of no other reader. None: the groups choose by ``sent_to``."""
    served_groups: tuple[bytes, ...] | None = None
    """In a copy for unknown readers, the keys of groups that have the job; None if not recorded. It is never sent."""
    stored_at: str = ""
    """In one of the `HELD_JOB_LANES`: another site that has the job. The receiver is offered its copy."""


class GapSubject(Struct, frozen=True):
    """Whose messages a count of losses is about.

    >>> GapSubject.parse(GapSubject("a.b", "0f").key)
    GapSubject(topic='a.b', group_hex='0f')
    """

    topic: str
    group_hex: str | None = None
    """Their `TopicRecord.group`."""

    @staticmethod
    def parse(key: str) -> "GapSubject":
        """Return the subject of a key of `RecordBatch.gaps`."""
        topic, separator, group_hex = key.partition(_BEFORE_GROUP)
        return GapSubject(topic, group_hex if separator else None)

    @property
    def key(self) -> str:
        """Its form on the wire and on disk."""
        return self.topic if self.group_hex is None else self.topic + _BEFORE_GROUP + self.group_hex

    def concerns(self, group: bytes) -> bool:
        """Whether the topic's readers in a group, or in `NO_GROUP`, lack the messages."""
        return self.group_hex in (None, group.hex())


class RecordBatch(Struct, array_like=True, omit_defaults=True):
    """The payload of one frame."""

    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]
    records: Annotated[list[TopicRecord], Meta(min_length=1, max_length=RECORDS_MAX)]
    skipped: list[_Count] = []
    """The unused numbers after each record but the last; empty if there are none."""
    ages_s: list[_Count] = []
    """How long each record has waited at its sender; empty if none has waited a second."""
    gaps: GapCounts = {}
    """How many messages of each `GapSubject` the sender has given up for this receiver."""
    gaps_id: _Count = 0
    """The same in each repetition of these gaps."""
    left_s: list[_Count] = []
    """The rest of each record's time to live; one number if it is the same for all, and none if it is not told."""


_encode: Final = msgpack.Encoder().encode
_decode_batch: Final = msgpack.Decoder(RecordBatch).decode
encode_topic_record: Final = _encode
decode_topic_record: Final = msgpack.Decoder(TopicRecord).decode
"""For this node's own records, which a checksum protects."""


def encode_records(numbers: Sequence[int], batch: RecordBatch, compression: Compression | None) -> list[bytes]:
    """Encode records with rising numbers as the pieces of one frame. The numbers replace ``batch.skipped``."""
    is_in_a_row = numbers[-1] - numbers[0] < len(numbers)
    skipped = [] if is_in_a_row else [after - before - 1 for before, after in pairwise(numbers)]
    ages_s = batch.ages_s if any(batch.ages_s) else []
    left_s = batch.left_s[:1] if len(set(batch.left_s)) == 1 else batch.left_s
    payload = _encode(structs.replace(batch, skipped=skipped, ages_s=ages_s, left_s=left_s))
    flags, body = compressed_body(compression, payload)
    return [HEADER.pack(VERSION, _ACK_REQUESTS, flags, numbers[0], len(body)), bytes(body)]


def decode_records(frame: Frame, zstd: Zstd | None) -> tuple[list[int], RecordBatch]:
    """Return the numbers and the content of a frame, with the times of each record. Raises :class:`ProtocolError`."""
    if not frame.req_id or frame.flags & ~(0 if zstd is None else COMPRESSED):
        raise ProtocolError(f"a frame of records has the flags 0x{frame.flags:04x} and the req_id {frame.req_id}")
    try:
        batch = _decode_batch(zstd.decompress(frame.payload) if zstd is not None and frame.flags else frame.payload)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"a frame of records is malformed: {error}") from None
    count = len(batch.records)
    batch.ages_s = batch.ages_s or [0] * count
    if len(batch.left_s) <= 1:
        batch.left_s = (batch.left_s or [NUMBER_MAX]) * count
    numbers = list(accumulate([each + 1 for each in batch.skipped] or [1] * (count - 1), initial=frame.req_id))
    if not len(numbers) == len(batch.ages_s) == len(batch.left_s) == count or numbers[-1] > NUMBER_MAX:
        raise ProtocolError("the numbers or ages of a frame do not match its records")
    return numbers, batch
