"""Drops waiting messages on request, and finds out whether they can still arrive."""

from typing import Final

import trio
from msgspec import Struct

from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.outcomes import DROPPED
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import MAIN_LANE, has_link, is_of_author

_ANSWER_S: Final = 5.0
"""How long a drop waits for holders to confirm that they deleted their copies. The request stays pending afterwards."""


class OutboxDrop(Struct):
    """One request to drop messages: counts them, and remembers which may already have been sent."""

    log: MessageLog
    count: int = 0
    sent_from: dict[PeerSender, int] = {}
    """For each lane, the number of the first dropped message, if that message may already have been sent."""

    def drop(self, lane: PeerSender, number: int | None) -> None:
        """Drop the message ``number`` of a lane, or all with None, and ask any holder to delete its copies."""
        unsettled, log = lane.core.unsettled, self.log
        first_number = next(iter(unsettled), lane.core.paged_from) if number is None else number
        first = unsettled.get(first_number) or lane.tail.held.get(first_number)
        count = lane.drop_all(DROPPED) if number is None else lane.drop(number, DROPPED)
        self.count += count
        if not count or not has_link(lane.lane):
            return
        lane.report_drops()
        if first is None or first.may_have_been_taken:
            self.sent_from[lane] = first_number
        may_be_held = lane.lane != MAIN_LANE and is_of_author(lane.lane) and lane.peer != log.context.gate.rights.own
        if may_be_held and log.uploads is not None:
            log.uploads.recall(lane)

    async def may_arrive(self) -> bool:
        """Wait for the holders' answers, and return whether a reader may get a dropped message all the same."""
        with trio.move_on_after(_ANSWER_S):
            for lane, first in self.sent_from.items():
                if lane.link is not None or not await self.log.recalls.has_succeeded(lane, first):
                    return True
            return False
        return True
