"""The data types of the outbox's interface: messages to publish, listed messages and statistics."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from msgspec import Struct

from dep2p.gossipsub.headers import MessageHeaders
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import PeerId

TTL_MAX_S: Final = 30 * 86_400.0
"""The longest time to live that a program may ask for: 30 days. MQTT messages take theirs from a setting instead."""
AWAITS_CAPTURE: Final = MessageOutcome(
    OutcomeCode.AWAITS_CAPTURE, "its capture has ended: it is kept until a member captures its topic"
)
AWAITS_WORKER: Final = MessageOutcome(
    OutcomeCode.AWAITS_WORKER, "its member was removed: it is kept until its group has a worker on another member"
)
AWAITS_SUCCESSOR: Final = MessageOutcome(
    OutcomeCode.AWAITS_SUCCESSOR, "its member was replaced: it is kept until the successor subscribes to its topic"
)
"""These three appear in an `OutboxItem`, to explain why a message is still pending."""


@dataclass(frozen=True, slots=True)
class OutboxItem:
    """A pending or lost message, as listings of the outbox show it."""

    id: str
    peer: PeerId
    name: str
    topic: str
    state: DeliveryState
    size_bytes: int
    tries: int
    age_s: float
    last_error: str
    """The last error of the link to the receiver; empty when there is a link or none was tried. For a lost message, why
    it failed or expired."""
    may_have_been_taken: bool = False
    """Whether the receiver may have handled this lost message after all, so that a replay may be a duplicate."""
    backlog: int = 0
    """How many messages wait for the same reader, from this one on. Of a long backlog, only the start is listed."""
    ttl_s: float = 0.0
    """The age at which a pending message expires; for a lost one, the time to live of a replay."""
    code: OutcomeCode = OutcomeCode.PENDING
    successor: PeerId | None = None
    """For a lost message, the member that has replaced its receiver, and gets its replay."""


class DeadlyMessage(Struct, frozen=True):
    """A pending message on which its receiver keeps ending."""

    id: str
    peer: PeerId
    name: str
    """Its topic, or the name of its handler."""
    crashes: int


@dataclass(frozen=True, slots=True)
class DeliveryStats:
    """A snapshot of an outbox's size: its pending messages, their receivers, its open links and its lost messages."""

    is_durable: bool
    waiting_items: int
    waiting_bytes: int
    peers: int
    links_out: int
    links_in: int
    lost_items: int
    """Messages that failed or expired, and are kept to be sent again."""
    intended_items: int = 0
    """Those of them that had a short ``ttl_s``, and expired as their sender intended."""


class FillingRoom(Struct, frozen=True):
    """A room of the outbox, and how full it is."""

    kind: Literal["outbox", "shared", "holder"]
    used_bytes: int
    room_bytes: float
    backlogs: Sequence[tuple[PeerId, int]]
    """The members whose messages have waited in it for a while, each with their size, the largest first."""


class TopicDraft(Struct, gc=False):
    """A message to publish, before it gets its seqno."""

    topic: str
    body: bytes
    headers: MessageHeaders
    data: bytes = b""
    """The body as it is sent, encrypted if the topic is sealed. It is set before the message is appended."""
