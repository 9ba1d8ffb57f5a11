"""Takes back the copies for a subscription that has ended for good.

They would hold up later messages on a thin link.
"""

from functools import partial

from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import TOPIC_LANES
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import rows_of_topic
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.types import PeerId


def release_unclaimed(
    log: MessageLog, known: KnownReaders, member: PeerId, old: MemberReaders, new: MemberReaders
) -> None:
    """Handle a change in a member's declared readers."""
    if new.rows != old.rows:
        for lane in log.lanes_of(member):
            if lane.lane in TOPIC_LANES and _has_any(lane):
                log.context.start(partial(log.sweep, lane, lane.core.next_number, partial(_unclaimed, known)))


def _has_any(lane: PeerSender) -> bool:
    last = next(reversed(lane.core.unsettled.values()), None)
    return last is not None and not last.head and decode_topic_record(last.body).is_for_seats


def _unclaimed(known: KnownReaders, page: list[Receipt]) -> list[Receipt]:
    unread = (each for each in page if not rows_of_topic(known.directory.get(each.peer).rows, each.topic))
    return [each for each in unread if not each.head and decode_topic_record(each.body).is_for_seats]
