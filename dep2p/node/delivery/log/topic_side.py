"""Lists every call that the log makes upwards, into the parts that know the readers of topics.

Those parts append to the log, so they are made after it. The log therefore gets a function that returns them, and first
calls that when it is restored or running.
"""

from collections.abc import Callable
from typing import Protocol

from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.lane import HeldParcels
from dep2p.node.delivery.sending.sender import LaneUploads, PeerSender
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.types import PeerId


class UnaddressedCopies(Protocol):
    """Keeps spare copies for readers that this node does not know yet. `OfflinePublishes` implements it."""

    def lane_for_replay(self, topic: str) -> PeerSender: ...
    def note_missing(self) -> None: ...
    def lost(self, message: Receipt) -> None: ...


class CaptureKeeper(Protocol):
    """Keeps a removed capture's messages for its replacement. `CaptureReplacement` implements it."""

    def keeps(self, lane: PeerSender) -> bool: ...
    def is_orphaned(self, lane: PeerSender) -> bool: ...
    def why_waiting(self, lane: PeerSender, message: Receipt) -> MessageOutcome: ...
    def heirs(self, message: Receipt) -> list[PeerId]: ...
    def give_up(self, member: PeerId | None) -> None: ...
    def replayed(self, lane: PeerSender, first: int) -> None: ...
    def take_refused(self, lane: PeerSender, message: Receipt, remove: Callable[[bool], None]) -> None: ...


class TopicSide(Protocol):
    """What the log needs from reliable publishes. `DeliveryTopics` implements it."""

    @property
    def uploads(self) -> LaneUploads | None:
        """The routes through a holder or the mesh. None on a leaf without a disk, which only sends directly."""

    @property
    def unaddressed(self) -> UnaddressedCopies: ...
    @property
    def capture_replacement(self) -> CaptureKeeper: ...

    def parcels(self) -> HeldParcels:
        """Return the parcels that this node holds for other authors."""
        ...

    def is_up(self, member: PeerId, /) -> bool:
        """Whether a member that has readers is online, also if it has no connection to this node."""
        ...

    def jobs_confirmed(self, lane: PeerSender, jobs: list[Receipt]) -> None:
        """Keep spare copies of those acknowledged jobs that an MQTT site has only stored so far."""

    def note_failure(self, message: Receipt) -> None:
        """Look at a failed or expired message. It may set `Receipt.is_spare`, so that no loss is reported."""
