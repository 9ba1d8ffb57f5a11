"""The interface of a lane for the components that load, dial and write for it. `PeerSender` implements it."""

from typing import Protocol

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.host.interface import Connection
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.disk_tail import DiskTail
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.presence import ReceiverPresence
from dep2p.protocols.delivery.sender import SendWindow
from dep2p.protocols.wire.frame import Frame
from dep2p.types import PeerId


class HeldParcels(Protocol):
    """The parcels that this node keeps as a holder for other authors."""

    def topics_of(self, body: bytes) -> set[str]:
        """Return the topics of the messages in a held parcel, given the parcel's body in the outbox."""
        ...

    def on_cursor(self, reader: PeerId, frame: Frame) -> None:
        """Store a reader's signed cursor, and pass it on to the parcels' author. Raises ProtocolError."""

    def on_failure(self, reader: PeerId) -> None:
        """Drop all parcels for a reader after one has failed, so that none overtakes it. Their authors send them
        again."""

    async def give_way(self, reader: PeerId) -> bool:
        """Drop all parcels for an absent reader to make room, and return whether that has happened."""
        ...


class SendingLane(Protocol):
    """The state and methods of a lane that its pager, dialer and writer use."""

    peer: PeerId
    lane: int
    key: str
    core: SendWindow[Receipt]
    tail: DiskTail
    receiver: ReceiverPresence
    link: SessionLink | None
    came: WaitQueue
    size_bytes: int
    last_topic_number: int
    last_error: str
    armed_at: float

    @property
    def backlog(self) -> int: ...
    @property
    def is_orphaned(self) -> bool: ...
    def add_page(self, page: list[Receipt]) -> None: ...
    def go_on(self) -> None: ...
    def leave_old_epoch(self) -> None: ...
    def fail_if_removed(self) -> bool: ...
    def serves_several(self, topic: str) -> bool: ...
    def parcels(self) -> HeldParcels: ...
    async def until_direct(self) -> None: ...
    async def has_waited_for_holder(self) -> bool: ...
    async def before_link(self, connection: Connection) -> None: ...
    def next_deadline(self) -> float | None: ...
    def on_deadline(self, now: float) -> None: ...
