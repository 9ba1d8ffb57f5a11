"""Tells a sender that asks for it which message a program gets next, so that it can name one that kills this node."""

import weakref
from typing import Final

import trio

from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receiving.acknowledger import AcknowledgedLink, LinkAcknowledger
from dep2p.protocols.delivery.crash_watch import ANNOUNCED_MAX, MessageBegun
from dep2p.protocols.delivery.parcels import forwarding_frame
from dep2p.protocols.wire.frame import FrameType

ANNOUNCEMENT_S: Final = 0.005
"""The time for an announcement to leave, before the handler may end the process. Only a finding depends on it."""


class CrashAnnouncer:
    """The receiver's side of crash_watch.py, for one link."""

    def __init__(self, context: DeliveryContext, link: AcknowledgedLink, acks: LinkAcknowledger) -> None:
        self.until: int = 0
        """The number up to which the sender wants each message announced."""
        self._dying = context.dying
        self._link: AcknowledgedLink = weakref.proxy(link)
        self._acks = acks
        self._count = 0

    async def announce(self, number: int) -> None:
        """Send the earlier results, and tell the sender that a program gets this message next."""
        self._acks.report()
        while self._acks.is_committing and not self._link.is_over:  # noqa: ASYNC110
            await trio.sleep(ANNOUNCEMENT_S)
        begun = MessageBegun(number, self._dying.started_us, self._dying.deaths)
        self._link.send(forwarding_frame(FrameType.NOTIFY, begun))
        self._count += 1
        if self._count >= ANNOUNCED_MAX:
            self.until = 0
        await trio.sleep(ANNOUNCEMENT_S)
