"""What the handling of sends and of publishes needs of its `ReceiveLink`, whose methods have the documentation."""

from typing import Literal, Protocol

from dep2p.node.delivery.arrival import ArrivalReader, LaneSource
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receiving.acknowledger import LinkAcknowledger
from dep2p.node.delivery.receiving.announcer import CrashAnnouncer
from dep2p.node.delivery.receiving.inbox import LinkInbox
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.wire.frame import Frame
from dep2p.protocols.wire.headers import HeaderMap

Wanted = tuple[Literal["handler", "topic"], str]
"""What a message is waiting for: a handler of this name, or a subscription to this topic."""


class RealmReceivers(Protocol):
    """What all links of a realm share."""

    @property
    def topics(self) -> ArrivalReader: ...
    def app_came(self, wanted: Wanted) -> None: ...


class DeliveryLink(LaneSource, Protocol):
    """One link of one sender."""

    context: DeliveryContext
    link: SessionLink
    inbox: LinkInbox
    acks: LinkAcknowledger
    announcer: CrashAnnouncer
    wanted: dict[Wanted, None]

    def live_link(self) -> "DeliveryLink | None": ...
    def begin(self, number: int, size: int, what: Frame | HeaderMap) -> bool: ...
    def settle(self, number: int, reason: MessageOutcome | None, size: int, what: Frame | HeaderMap) -> None: ...
    def leave(self, number: int) -> None: ...
    def wait_for(self, number: int, wanted: Wanted) -> None: ...
