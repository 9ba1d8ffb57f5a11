"""Represents a received publish in the same way, whether its author, a holder or the mesh has brought it."""

from collections.abc import Callable
from hashlib import sha256
from typing import Final, Literal, Protocol

import trio
from msgspec import Struct

from dep2p.delivery.base.signatures import SignedRecords
from dep2p.delivery.context import DeliveryContext
from dep2p.gossipsub.chained_headers import decoded_chained_headers
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.delivery.parcels import LaneReport
from dep2p.protocols.delivery.readers.rows import is_share_key
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.delivery.records import CopyPurpose, TopicRecord
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.pubsub.logged import GroupChoice, mark_of
from dep2p.types import PeerId

_LATE_S: Final = 5

TopicVerdict = Literal["kept", "handled", "rejected", "here", "absent", "unsubscribed"]
"""What the receiving node has done with a message, besides ``handled`` and ``rejected``.

``kept``: readers that deduplicate by themselves have it on disk. ``here``: a program has it, and another verdict
follows. ``absent``: the sender must resend it. ``unsubscribed``: the sender must resend it once a program subscribes.
"""


class LaneSource(Protocol):
    """The inbound link on which messages have arrived, and through which they are acknowledged."""

    peer: PeerId
    key: str
    lane: int
    settled: int
    """The sender has no pending message up to this number, according to its last HELLO."""
    window: ReceiveWindow | None

    @property
    def is_over(self) -> bool:
        """Whether the link has ended. The next one brings all messages without a verdict again, in order."""
        ...

    def settle(self, arrival: "Arrival", verdict: TopicVerdict, reason: str = "") -> None:
        """Report what has become of a message. It works after the end of the link, too."""

    def send_cursor(self, report: LaneReport) -> None:
        """Send this node's cursor towards the author of parcels, unless the link has ended."""

    def restart(self, reason: str) -> None:
        """End the link, so that the sender resends its unacknowledged messages."""


class Arrival(Struct, eq=False):
    """A received publish, and what this node has done with it so far."""

    source: LaneSource
    number: int
    author: PeerId
    message: RpcMessage
    record: TopicRecord | None = None
    """None for a message that its author stored under release 0.4.0 or earlier."""
    signed: SignedRecords | None = None
    index: int = 0
    """The message's index in the batch ``signed``."""
    age_s: int = 0
    left_s: int = NUMBER_MAX
    """The message's remaining time to live, if its sender has stated it."""
    is_question: bool = False
    """Whether this has no payload, and only asks to acknowledge gossip's copy. Releases up to 0.4.0 stored these."""
    is_kept: bool = False
    """Whether a capture or the MQTT broker has the message."""
    is_repeat: bool = False
    """Whether the message has arrived before on another link."""
    refusal: str = ""
    """Why one of this node's readers will never get the message; empty if none has refused it."""
    is_unreadable: bool = False
    """Whether the refusal is for a sealed payload that this node cannot decrypt, so that no program gets it either."""
    departure: str = ""
    """Why the intended reader will not return. The message is rejected for that only if it has no other reader."""
    payload: bytes | None = None
    """The decrypted payload; None if this node cannot decrypt it."""
    place: tuple[str, bytes, int] | None = None
    """The author's lane key, run and number, which identify the message on any route. Set if it may be forwarded."""
    on_outcome: "Callable[[Arrival, str], None] | None" = None
    """Called with the final verdict of a message that has a ``place``: an empty string, or why it was rejected."""
    is_recognised: bool = False
    """Whether the final verdict is ``kept``, so that the message's readers recognise a duplicate by themselves."""

    @property
    def is_from_client(self) -> bool:
        """Whether an MQTT client published it."""
        return self.record is not None and self.record.is_from_client

    @property
    def is_for_programs(self) -> bool:
        """Whether this node received the message earlier, and stored it in a lane for its own programs."""
        return self.record is not None and bool(self.record.author)

    @property
    def sent_to(self) -> bytes | None:
        """The members among which a group chooses its worker; see `TopicRecord.sent_to`.

        A late message without that list counts as sent only here, because other workers may have joined after it.
        """
        marks = None if self.record is None else self.record.sent_to
        return b"" if marks is None and self.age_s >= _LATE_S else marks

    @property
    def purpose(self) -> CopyPurpose:
        """Which kinds of this node's readers the message is for."""
        return CopyPurpose.READERS if self.record is None else self.record.purpose

    @property
    def job_of(self) -> bytes:
        """The key of the group for which the message is a job; empty if it is not a job."""
        return b"" if self.record is None else self.record.group or b""

    @property
    def stored_at(self) -> PeerId:
        """See `TopicRecord.stored_at`."""
        return PeerId("" if self.record is None else self.record.stored_at)

    @property
    def is_shared_job(self) -> bool:
        """Whether the message is a job for a shared subscription of MQTT clients."""
        return is_share_key(self.job_of)

    @property
    def is_open_to_groups(self) -> bool:
        """Whether its author has left the choice of workers to this node."""
        return self.record is None or self.record.group is None

    @property
    def groups(self) -> GroupChoice:
        """How this node's groups choose a worker for a message that the author has not assigned as a job."""
        return GroupChoice(self.is_open_to_groups, self.sent_to)

    def may_reach(self, peer: str) -> bool:
        """Whether another member may get the message too."""
        return self.sent_to is None or mark_of(peer) in self.sent_to

    def conclude(self, verdict: TopicVerdict, reason: str) -> None:
        """Give a final verdict to `on_outcome`, if it has one."""
        if self.on_outcome is not None:
            self.is_recognised = verdict == "kept"
            self.on_outcome(self, (reason or "the handler failed") if verdict == "rejected" else "")

    def let_go(self) -> None:
        """Free the payload, and keep only what an acknowledgement needs: a program may take long, or never return."""
        self.message = RpcMessage(self.message.id, b"", b"", self.message.topic, b"")
        self.record = self.signed = self.payload = None


class ArrivalReader(Protocol):
    """The receiving end of reliable publishes."""

    async def receive(self, arrivals: list[Arrival]) -> None:
        """Take the next messages of one link. Raises ProtocolError."""

    def has_handled(self, key: str, run: bytes, number: int) -> bool:
        """Whether a message of an author's lane was handled, by whichever route it came."""
        ...

    def count_gaps(self, author: PeerId, gaps: dict[str, int]) -> None:
        """Tell programs of lost messages that nobody will report again."""

    def report_gaps(self, key: str, gaps: dict[str, int], gaps_id: int) -> bool:
        """Tell programs of the losses that an author reports for a lane. Returns whether it may forget the report."""
        ...


def message_of_record(author: bytes, record: TopicRecord) -> RpcMessage:
    """Return a record as pub/sub knows it, without a signature. Raises ProtocolError."""
    seqno, headers = record.seqno, decoded_chained_headers(record.headers)
    return RpcMessage(sha256(author + seqno).digest()[:16], author, seqno, record.topic, record.data, headers=headers)


def public_message(context: DeliveryContext, message: RpcMessage, author: PeerId, payload: bytes) -> TopicMessage:
    """Return a message as a program gets it."""
    is_own, now = author == context.gate.rights.own, trio.current_time()
    at_s, seqno = context.clock.unix_us(now) / 1e6, int.from_bytes(message.seqno)
    return TopicMessage(
        message.topic, payload, author, seqno, message.id, None if is_own else author, message.headers, at_s
    )
