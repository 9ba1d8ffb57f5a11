"""Lists the messages on which a handler of this node has failed after their authors had been told that all is well.

An author deletes a message once any program here has handled it, so only this node can still replay it. The replay goes
through this node's lane to its own programs. The message cannot go back to its author's list: a seat keeps no
signature, so a member could make the author sign whatever it liked.
"""

import logging
from typing import Final

import trio

from dep2p.base.system.clocks import boot_s
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.programs.seat_store import SeatedMessage
from dep2p.protocols.delivery.lanes import LANE_SPAN, PROGRAM_LANES
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.outcome_codes import handler_failure
from dep2p.protocols.delivery.records import NO_GROUP, TopicRecord, encode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX

_logger = logging.getLogger("dep2p.delivery")
_NUMBERS: Final = range(PROGRAM_LANES.start * LANE_SPAN + NUMBER_MAX + 1, (PROGRAM_LANES.start + 1) * LANE_SPAN)
"""These name a lane of the programs, and no message of that lane has them."""


class FailedHere:
    """Adds such messages to the list of lost messages of one realm."""

    def __init__(self, log: MessageLog) -> None:
        self._log = log
        self._last: int | None = None

    def add(self, content: SeatedMessage, reason: str) -> None:
        """List a message with its handler's error."""
        context, lost, message = self._log.context, self._log.lost, content.message
        if self._last is None:
            self._last = max((each.number for each in lost.all() if each.number in _NUMBERS), default=_NUMBERS.start)
            _logger.warning(
                "a handler has failed on a message of %r that its sender no longer keeps: see "
                "`dep2p outbox ls --failed` on this node",
                message.topic,
            )
        self._last += 1
        record = TopicRecord(message.topic, message.seqno, message.headers.encoded, message.data, author=content.author)
        record.group, record.is_timed = NO_GROUP, content.late_at_s is not None
        now_us, outcome = context.clock.unix_us(trio.current_time()), handler_failure(reason)
        failed = LostMessage(
            peer=context.gate.rights.own,
            number=self._last,
            created_us=now_us,
            ended_us=now_us,
            name="",
            topic=message.topic,
            head=b"",
            flags=0,
            body=encode_topic_record(record),
            ttl_ms=0 if content.late_at_s is None else max(1, int(1_000 * (content.late_at_s - boot_s()))),
            state=DeliveryState.FAILED.value,
            reason=outcome.text,
            may_have_been_taken=True,
            code=outcome.code,
        )
        context.journal.keep_lost(context.realm_id, failed)
        lost.add(failed)
