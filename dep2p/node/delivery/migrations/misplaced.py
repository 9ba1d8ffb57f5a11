"""Moves the publishes that releases up to 0.5.0 stored among a member's reliable sends to their own lanes.

In their own lanes, a send that waits for its handler cannot block them, and new publishes queue behind them.
"""

from functools import partial
from typing import Final

from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import CLIENT_LANE, MAIN_LANE, TOPIC_LANES
from dep2p.protocols.delivery.late_readers import MisplacedPublishes
from dep2p.protocols.delivery.records import decode_topic_record

_DONE_NOTE: Final = "publishes apart"
"""Releases up to 0.16.0 wrote "sends apart", which does not count: they left the publishes of 0.4.0 in place."""
_MOVING_NOTE: Final = "misplaced "


def move_misplaced(log: MessageLog, backfill: Backfill) -> None:
    """Start or resume moving the publishes in the lane of direct sends to their own lanes.

    Call it before any lane has a link.
    """
    context = log.context
    for lane in [each for each in log.lanes.values() if each.lane == MAIN_LANE]:
        is_begun = _DONE_NOTE in context.notes or _MOVING_NOTE + lane.key in context.notes
        if not is_begun and lane.backlog and lane.last_topic_number:
            context.note(_MOVING_NOTE + lane.key, b"%d" % lane.core.next_number)
            for number in (CLIENT_LANE, TOPIC_LANES[0]):
                backfill.plan(lane, log.lane(lane.peer, number), MisplacedPublishes())
        if _MOVING_NOTE + lane.key in context.notes:
            lane.is_paused = True
            context.start(partial(_remove_moved, log, lane))
    context.note(_DONE_NOTE, b"")


async def _remove_moved(log: MessageLog, lane: PeerSender) -> None:
    await log.sweep(lane, int(log.context.notes[_MOVING_NOTE + lane.key]), _moved)
    log.context.note(_MOVING_NOTE + lane.key, None)
    lane.is_paused = False
    lane.resume()


def _moved(page: list[Receipt]) -> list[Receipt]:
    return [each for each in page if not each.head and not decode_topic_record(each.body).run]
