"""The payloads of the control link: one connection that carries all calls of a client (docs/spec/control-link.md).

Any route of the HTTP API travels as a `RouteOp`. The calls that a program makes once for each message have operations
of their own, which carry bytes as bytes and need no routing. Pure.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dep2p.control.calls import CRITICAL_PEERS_MAX, Fields
from dep2p.topic_types import OnNoPeers, Setback, WaitFor
from dep2p.types import PeerId

RetryKind = Literal["alone", "line"]
"""The key ``retry`` beside ``rows``: each is a `LoneRetry`, or a `LineStart`."""
TopicRow = tuple[str, bytes, PeerId | None, int | None, bytes, PeerId | None, bytes, float]
"""A message in the line ``rows`` of a packed subscription: the fields of `TopicMessage`, with its headers in CBOR."""


class Op(Struct, tag_field="op", omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """The payload of a REQUEST frame."""


class RouteOp(Op, tag="route"):
    """A call of any route of the HTTP API. It is answered by a `RouteAnswer`."""

    method: str
    target: str
    """Path and query, percent-encoded."""
    body: bytes = b""
    content_type: str = ""
    accept: str = ""
    is_streamed: bool = False
    """Whether the body follows in STREAM_DATA frames."""


class RouteAnswer(Struct, omit_defaults=True, gc=False):
    """The answer of a route. Unless its frame is FINAL, the body follows in STREAM_DATA frames."""

    status: int
    content_type: str = ""
    body: bytes = b""
    is_unconfirmed: bool = False
    """Whether the answer has `UNCONFIRMED_HEADER`."""


class ClockOp(Op, tag="clock"):
    """Read the clock of the daemon's deadlines. The reply is its seconds."""


class RequestOp(Op, tag="request"):
    """Ask one member. The reply is the answer's bytes."""

    peer: str
    name: str
    body: bytes
    timeout_s: float | None = None
    idempotent: bool = False
    headers: Fields | None = None
    realm: str | None = None
    wants_headers: bool = False
    """Whether the reply is an array of the answer's bytes and its headers."""


class RequestAnyOp(Op, tag="request_any"):
    """Ask any member that offers a service. The reply is a `RequestReply`."""

    name: str
    body: bytes
    timeout_s: float | None = None
    idempotent: bool = False
    headers: Fields | None = None
    realm: str | None = None
    group: str | None = None
    version: str | None = None
    schema: str | None = None
    wait: bool = True
    """Whether to wait while no member offers the service."""


class NotifyOp(Op, tag="notify"):
    """Send to one member, without an answer. The reply is nil."""

    peer: str
    name: str
    body: bytes
    headers: Fields | None = None
    realm: str | None = None


class SendOp(Op, tag="send"):
    """Put a reliable message into the outbox. The reply is a `DeliveryReceipt`."""

    peer: str
    name: str
    body: bytes
    headers: Fields | None = None
    realm: str | None = None
    wait: bool = True
    """Whether to wait while the outbox is full."""
    ttl_s: float | None = None
    wait_s: float = 0.0
    """Seconds to wait for the message's acknowledgement."""


class ReplyOp(Op, tag="reply"):
    """Answer a request that a feed has brought, or fail it. The reply is nil."""

    id: str
    body: bytes = b""
    error: str | None = None
    headers: Fields | None = None
    is_too_large: bool = False
    """Whether the error is that the answer exceeds the size of a message."""


class PublishOp(Op, tag="publish"):
    """Publish one message to a topic. The reply is a `PublishResult`."""

    topic: str
    body: bytes
    wait: bool = True
    on_no_peers: OnNoPeers = "error"
    headers: Fields | None = None
    realm: str | None = None
    public: bool = False
    handle: str | None = None
    retain: bool = False
    expiry_s: float | None = None


class ReliablePublishOp(Op, tag="publish_reliably"):
    """Put a published message into the outbox. The reply is a `PublishResult` and a list of `DeliveryReceipt`."""

    topic: str
    body: bytes
    wait: bool = True
    headers: Fields | None = None
    realm: str | None = None
    handle: str | None = None
    critical_peers: Annotated[tuple[str, ...], Meta(max_length=CRITICAL_PEERS_MAX)] = ()
    wait_for: WaitFor = "all"
    ttl_s: float | None = None


class ReceiptOp(Op, tag="receipt"):
    """Wait up to ``wait_s`` for the outcome of a reliable message. The reply is a `DeliveryReceipt`."""

    id: str
    wait_s: float = 0.0


class ConfirmOp(Op, tag="confirm"):
    """Do `ConfirmMessages` for a topic's reader. The reply is a `MessagesConfirmed`."""

    id: str
    handled: int
    error: str | None = None
    gaps: int = 0
    setback: Setback | None = None
    """With ``error``, and only after `ConfirmLine.lines`. Without it, a durable name takes the message for bad."""
    late: int = 0
    """Without ``error``: how many of them, at the end, the program has not begun, because of their deadlines."""


class HandledOp(Op, tag="handled"):
    """Confirm a topic reader's first ``handled`` messages. The reply is nil, so a client need not ask for it.

    Once a reader has sent this, messages for which publishers wait may reach it in batches: see `ConfirmLine.each`.
    """

    id: str
    handled: int


class TopicBodies(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """Consecutive messages with the same options."""

    topic: str
    bodies: list[bytes]
    on_no_peers: OnNoPeers = "error"
    headers: Fields | None = None
    realm: str | None = None
    public: bool = False
    topics: list[str] | None = None
    """The topic of each message, in place of ``topic``."""

    def __post_init__(self) -> None:
        if self.topics is not None and len(self.topics) != len(self.bodies):
            raise ValueError("topics must name one topic for each of the bodies")


class PublishBatchOp(Op, tag="publish_batch"):
    """Publish messages in order; one that fails does not stop the others. The reply is a `BatchOutcome`."""

    parts: list[TopicBodies]


class BatchOutcome(Struct, frozen=True, omit_defaults=True):
    """The messages of a batch that were not published."""

    failed: int = 0
    first_error: Fields | None = None
    parts: tuple[tuple[int, int, Fields], ...] = ()
    """For each part with failures: its index, their number and the first error."""


class QueuePublishOp(Op, tag="queue_publish"):
    """Publish one message to a queue. The reply is a `PublishedMessage`."""

    queue: str
    body: bytes
    timeout_s: float | None = None
    realm: str | None = None
    peer: str | None = None
    """With ``realm``: the broker, as in the query of the routes of queues."""
    key: str = ""
    tags: tuple[str, ...] = ()
    priority: int = 0
    delay_s: float = 0.0
    headers: Fields | None = None
    dedup_id: str | None = None


class FinishOp(Op, tag="finish"):
    """Finish messages that a consumer holds, without waiting for the disk. The reply is nil."""

    consumer: str
    ids: list[str]
    read: int | None = None
    """The read receipt, as in `SettleMessages`."""


AnyOp = (
    RouteOp
    | RequestOp
    | RequestAnyOp
    | NotifyOp
    | SendOp
    | ReplyOp
    | PublishOp
    | ReliablePublishOp
    | ReceiptOp
    | ConfirmOp
    | HandledOp
    | PublishBatchOp
    | QueuePublishOp
    | FinishOp
    | ClockOp
)
UNCONFIRMED_HEADER: Final = b"dep2p-unconfirmed"
"""Marks a topic's feed that has begun without waiting until other members know its subscription."""
