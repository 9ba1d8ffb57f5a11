"""What a lane needs from the log that owns it, and from the routes beside its own link."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from dep2p.delivery.receipts import Receipt
from dep2p.host.interface import Connection
from dep2p.protocols.delivery.sender import DeliveryPolicy
from dep2p.protocols.wire.frame import Frame
from dep2p.types import PeerId

if TYPE_CHECKING:
    from dep2p.delivery.sending.sender import PeerSender


class LaneUploads(Protocol):
    """An author's ways to its readers besides each lane's own link: through a holder, or through the mesh."""

    def run_for(self, lanes: "Sequence[PeerSender]") -> bytes:
        """Return the `TopicRecord.run` of the message that enters these lanes now."""
        ...

    def stored(self, copies: "Sequence[tuple[PeerSender, Receipt]]") -> None:
        """Choose the routes of copies that were committed together, just before they enter their lanes."""

    def reaches(self, peer: PeerId) -> bool:
        """Whether another way is expected to serve a member to which this node has never been connected."""
        ...

    def added(self, lane: "PeerSender") -> None:
        """Upload a lane's new messages. This ends its own link, if it no longer needs one."""

    def recall(self, lane: "PeerSender") -> None:
        """Have the holder forget a lane's parcels, and upload again what is left of it."""

    def paged_in(self, lane: "PeerSender") -> None:
        """End the messages that were confirmed while they were only on disk."""

    def is_sending(self, lane: "PeerSender") -> bool | None:
        """Whether this node, which stops, should wait for a lane. None: only if its own link is making progress."""
        ...

    async def until_direct(self, lane: "PeerSender") -> None:
        """Return when a lane is empty, or should try a link of its own."""


class HeldParcels(Protocol):
    """A holder's store for other authors."""

    def topics_of(self, body: bytes) -> set[str]:
        """Return the topics in one message of the `PARCEL_LANES`."""
        ...

    def on_cursor(self, reader: PeerId, frame: Frame) -> None:
        """Keep a reader's cursor for its leaf. Raises ProtocolError."""

    def on_failure(self, reader: PeerId) -> None:
        """Give a reader's parcels back to the leaves: one has failed, and the others would overtake it."""


class LaneOwner(Protocol):
    """The log, which reports what becomes of messages."""

    policy: DeliveryPolicy
    uploads: LaneUploads | None
    parcels: Callable[[], HeldParcels]
    serves_several: Callable[[PeerId, str], bool]

    async def before_link(self, connection: Connection) -> None: ...
    async def until_turn(self, lane: "PeerSender") -> None: ...
    def outlasts_member(self, lane: "PeerSender") -> bool: ...
    def fail_all(self, lane: "PeerSender", reason: str) -> None: ...
    def created(self, receipt: Receipt) -> None: ...
    def changed(self, lane: "PeerSender", receipt: Receipt) -> None: ...
    def acknowledged(self, lane: "PeerSender", receipts: list[Receipt]) -> None: ...
