"""Messages of queues on their way in and out: attributes, ids, deliveries, options of consumers."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from msgspec import Struct

from dep2p.base.arguments import WrongTypeError
from dep2p.errors import (
    HeadersTooLargeError,
    NotMemberError,
    PeerNotFoundError,
    RequestTimeoutError,
    StoreUnknownError,
    StreamClosedError,
)
from dep2p.protocols.queues.attributes import decode_attributes, encode_attributes, jobs_of, with_jobs
from dep2p.protocols.queues.jobs import JobsHeader
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.wire.frames import ATTRIBUTES_BYTES_MAX, Delivered, WireMessage
from dep2p.types import PeerId

UNREACHABLE_ERRORS: Final = (NotMemberError, PeerNotFoundError, RequestTimeoutError, StreamClosedError)
"""Errors meaning that the node is unreachable now; a retry may succeed."""
CONFIRM_TIMEOUT_S: Final = 25.0
"""Seconds that a program waits for a broker to confirm a result. A broker gives its store 16 s."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscribeOptions:
    """How a consumer takes messages. ``from_start``, ``filter`` and ``exclusive`` are for a new channel."""

    max_in_flight: int = 1
    """Messages that the consumer may hold without a result."""
    bytes_max: int | None = None
    """About the bytes of the bodies of held messages; None: the broker's bound."""
    from_start: bool = False
    filter: str = ""
    exclusive: bool = False
    of_distributed: bool = False
    """Whether the queue is a shard: then its controller makes the channel."""
    resume_token: str = field(default="", repr=False)
    """A secret text. In an exclusive channel, a consumer takes over at once from an earlier one with the same token,
    which must not work any more."""
    watches_connection: bool = False
    """Whether the client with that token stops its work, or sends keepalives, when it loses the daemon."""
    creates_once: bool = False
    """Whether a consumer that reconnects fails with ChannelNotFoundError, instead of creating its channel again."""
    ends_on_move: bool = False
    """Whether a consumer whose channel has moved to another copy ends with StreamClosedError, to be opened again."""
    concurrency: int = 0
    """How many messages the program works on at once; 0 if that is not known. Only the broker's trace uses it."""
    worker: PeerId | None = None
    """At a broker, the other member that has subscribed."""


def not_confirmed(queue: str) -> StoreUnknownError:
    """Return the error for a result that its broker has not confirmed in time."""
    return StoreUnknownError(
        f"the broker of the queue {queue!r} did not confirm the result within {CONFIRM_TIMEOUT_S:.0f} s, so the "
        "message may be redelivered. Run `dep2p check` on the broker"
    )


class MessageDelivery(Struct, frozen=True, gc=False):
    """A message as a consumer gets it."""

    partition: int
    seq: int
    attempts: int
    published_us: int
    deadline_s: float
    """The time, by ``trio.current_time()``, from which it is not this consumer's any more."""
    attributes: bytes
    """Encoded by `encode_attributes`; decoded when an app asks for them."""
    body: bytes
    epoch: int = 0
    """In an exclusive channel: the epoch of the partition's lock when it was delivered."""
    late_at_s: float | None = None
    """The end of its time to live, or of the queue's: see lateness.py."""
    was_sealed: bool = False
    """Whether this node has opened its body."""


def arrived(messages: Sequence[Delivered], now: float, epoch: int = 0) -> list[MessageDelivery]:
    """Convert the messages of a frame that has come just now."""
    return [
        MessageDelivery(
            each.partition,
            each.seq,
            each.attempts,
            each.published_us,
            now + each.timeout_ms / 1000,
            each.attributes,
            each.body,
            epoch,
            each.late_at_s,
        )
        for each in messages
    ]


def check_messages(messages: Sequence[WireMessage]) -> None:
    """Check messages before they go into a batch with messages of others.

    Raises `WrongTypeError` for anything but bytes, MessageTooLargeError for more attributes than a frame takes.
    """
    for each in messages:
        attributes, body = each.attributes, each.body
        if type(body) is not bytes or type(attributes) is not bytes:
            wrong = body if type(body) is not bytes else attributes
            raise WrongTypeError(f"body and attributes of a message must be bytes, not {type(wrong).__name__}")
        if len(attributes) > ATTRIBUTES_BYTES_MAX:
            raise HeadersTooLargeError(
                f"a message with {len(attributes)} bytes of attributes: at most {ATTRIBUTES_BYTES_MAX} are allowed"
            )


def new_messages(messages: Sequence[WireMessage]) -> list[NewMessage]:
    """Convert messages for the core. Raises :class:`ProtocolError`."""
    return [
        NewMessage(each.body, *_for_core(each.attributes)) if each.attributes else NewMessage(each.body)
        for each in messages
    ]


@lru_cache(maxsize=64)
def _for_core(raw: bytes) -> tuple[bytes, str, int, float, str, int, JobsHeader | None]:
    attributes, jobs, kept = decode_attributes(raw), jobs_of(raw), raw
    if jobs is not None:
        kept = with_jobs(replace(attributes, delay_ms=0, dedup_id=""), None)
    elif attributes.delay_ms or attributes.dedup_id:
        kept = encode_attributes(replace(attributes, delay_ms=0, dedup_id=""))
    return kept, attributes.key, attributes.priority, attributes.delay_ms / 1000, attributes.dedup_id, 0, jobs
