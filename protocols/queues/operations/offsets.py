"""Requests of programs that keep their own position in a log, as Spark does in its checkpoint. Pure.

An offset is a message's number in its partition. Partitions count from 0, in the order in which they were added.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dep2p.protocols.queues.admin import AdminReply, LogPosition, Partition, QueueRequest, Whole

Loss = Literal["", "removed", "restored", "replaced"]
READER_NAME: Final = "^[A-Za-z0-9_.-]{0,64}$"


class ReadMark(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A position in a partition, with what the broker needs to tell whether later messages have been lost since."""

    offset: Whole
    """The position is after this offset."""
    end: Whole
    """The partition's last offset when the mark was made."""
    ahead: Whole
    """The messages that were stored after the position then."""
    log: Whole
    """The random id of the log."""
    run: Whole
    """The random id of the broker's run that first reported ``end``."""


class OffsetRange(AdminReply, frozen=True, kw_only=True):
    """Consecutive messages of a partition."""

    after: Whole
    """The range begins after this offset."""
    until: ReadMark
    count: Whole
    """The messages in the range. Offsets have gaps, so this cannot be computed from them."""
    loss: Loss
    """Whether messages after the given position were ``removed``, the log was ``restored`` to an earlier state, or it
    was ``replaced`` by another. The range then begins with what remains."""
    partitions: Whole
    """How many partitions the queue has."""


class FindOffsets(QueueRequest[OffsetRange], frozen=True, kw_only=True, tag="offsets"):
    """Find the range of up to ``items_max`` messages from a position, without reading them."""

    partition: Partition = 0
    start: LogPosition = "start"
    after: ReadMark | Whole | None = None
    """A mark or an offset, in place of ``start``."""
    items_max: Whole = 0
    offset_max: Whole | None = None
    reader: Annotated[str, Meta(pattern=READER_NAME)] = ""
    """The name of a job that has finished all before the position. The queue's description then has its lag."""
    reader_timeout_ms: Whole = 0
    """For how long that job may be behind without moving on, before it counts as stopped; 0 for five minutes."""
    forget_reader: bool = False
    """Whether to remove that job from the description instead."""


class MessageColumns(AdminReply, frozen=True, kw_only=True):
    """Messages in columns. A column of numbers holds little-endian 64-bit integers."""

    after: Whole
    """Where the next page starts."""
    count: Whole
    """The intact messages that the page covers. Replayed dead letters count, but have no row."""
    offsets: bytes
    published_us: bytes
    bodies: bytes
    body_bounds: bytes
    """0, and then the end of each body in ``bodies``."""
    attributes: tuple[bytes, ...]
    """The distinct attributes in CBOR, without the signatures of captured messages."""
    from_others: tuple[bool, ...]
    """For each entry of ``attributes``, whether another member has put those messages into the queue."""
    attribute_indexes: bytes
    sealed: tuple[Whole, ...] = ()
    """The rows whose bodies this node could not decrypt."""
    signed_headers: bytes = b""
    """If they were asked for, the encoded headers from the envelope of each captured message."""
    signed_header_bounds: bytes = b""


class ReadColumns(QueueRequest[MessageColumns], frozen=True, kw_only=True, tag="columns"):
    """Read the first page of a range. It is empty if the log was restored or replaced since the mark was made."""

    partition: Partition = 0
    after: Whole = 0
    until: ReadMark
    identify: bool = False
    """Whether to give, in place of each body, a zero byte, the last 15 bytes of a captured message's author and its
    big-endian seqno of 8 bytes. These are equal in all copies of a capture, and zero for other messages."""
    signed_headers: bool = False
    """Whether to add the headers that authors have signed, which have the time of publishing and the MQTT client."""


class ProducerProgress(AdminReply, frozen=True, kw_only=True):
    """How far a publisher that numbers its messages has come."""

    number: Annotated[int, Meta(ge=0)]
    """The number of its last committed message; 0 if the queue does not remember the publisher."""


class DescribeProducer(QueueRequest[ProducerProgress], frozen=True, kw_only=True, tag="producer"):
    """Tell a publisher that numbers its messages where to resume."""

    publisher: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
