"""Makes room in a nearly full outbox. Messages that wait only for ordinary subscriptions of offline members are dropped
and reported."""

from functools import partial
from typing import Final

import trio

from dep2p.node.delivery.log.message_log import DROPPED, MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import DISPENSABLE, Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import PRECAUTION_LANE, is_of_subscribers

_EVICTED: Final = "it made room in a full outbox, because its subscriber is absent"
_PAUSE_S: Final = 1.0


async def evict_when_short(log: MessageLog, known: KnownReaders) -> None:
    """Free space whenever the outbox is nearly full, until cancelled.

    The spare copies for which no receipt waits are dropped first, and then the backlogs of offline subscribers, the
    largest first.
    """
    looked_until: dict[str, int] = {}
    while True:
        await log.short_of_space.wait()
        if not (spare := log.lane(known.own, PRECAUTION_LANE)).pins and spare.drop_all(DROPPED):
            log.unaddressed.note_missing()
        lanes = [each for each in log.lanes.values() if is_of_subscribers(each.lane)]
        for lane in sorted(lanes, key=lambda each: each.size_bytes + each.tail.size_bytes, reverse=True):
            await log.context.journal.commit()
            is_absent = not known.is_up(lane.peer) and not log.capture_replacement.keeps(lane)
            if lane.backlog and is_absent and log.bounds.is_short_of_space:
                after, looked_until[lane.key] = looked_until.get(lane.key, 0), lane.core.next_number - 1
                await log.sweep(lane, lane.core.next_number, partial(_evict, lane), after)
        await trio.sleep(_PAUSE_S)


def _evict(lane: PeerSender, page: list[Receipt]) -> list[Receipt]:
    for each in page:
        if each.flags & DISPENSABLE:
            lane.drop_read(each, _EVICTED)
    return []
