"""Tracks for an author how much of a lane its holder has, and what the reader has confirmed through that holder."""

import math
from itertools import takewhile

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import ProtocolError
from dep2p.identity import verify
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.lanes import LANE_SPAN
from dep2p.protocols.delivery.outcome_codes import SUCCESS, MessageOutcome
from dep2p.protocols.delivery.outcomes import RunOutcomes, decode_outcomes
from dep2p.protocols.delivery.parcels import SIGNATURE_BYTES, cursor_text
from dep2p.protocols.delivery.records import decode_topic_record


def run_of(head: bytes, body: bytes) -> bytes:
    """Return a message's run id, or empty bytes if the message cannot be forwarded."""
    return b"" if head else decode_topic_record(body).run


class UploadedLane:
    """The upload state of one lane. The messages themselves stay in ``lane``."""

    def __init__(self, log: MessageLog, lane: PeerSender) -> None:
        self.lane = lane
        self.held: int | None = None
        """The holder has all unacknowledged messages up to this number. None if the holder must be asked first."""
        self.upload: SessionLink | None = None
        """The link on which the messages up to ``upload_until`` are being uploaded, until the holder has answered."""
        self.upload_until: int = 0
        self.numbering: int = lane.numbering
        self.direct_until_s: float = -math.inf
        """The lane sends on its own link until this time, because the holder has refused it or the mesh has stalled."""
        self.refusals: int = 0
        self.stalled_s: float = -math.inf
        self.progress_s: float = -math.inf
        self.is_absent: bool = False
        """Whether the holder has said that the reader is down."""
        self.sleeper: Sleeper = Sleeper()
        self._log = log
        self._outcomes = RunOutcomes()

    async def checked(self, run: bytes, number: int) -> int:
        """Check the last message that a holder says it has: return ``number`` if this lane has that message, else 0.

        The run must match too, because an author that was restored from a backup reuses numbers.
        """
        found = await self.lane.read(number - 1, 1)
        return number if found and (run_of(found[0].head, found[0].body), found[0].number) == (run, number) else 0

    def take_cursor(self, signed: bytes) -> None:
        """Verify a reader's signed cursor, and apply it to pending and lost messages. Raises ProtocolError."""
        log, lane, context = self._log, self.lane, self._log.context
        signature, cursor = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
        if not verify(lane.peer, cursor_text(context.realm_id, context.gate.rights.own, lane.lane, cursor), signature):
            raise ProtocolError("a cursor does not have its reader's signature")
        self._outcomes = decode_outcomes(cursor)
        self.confirm()
        for each in log.lost.all() if context.gaps.has(lane.peer) else ():
            if (each.peer, each.number // LANE_SPAN) == (lane.peer, lane.lane):
                if self._outcomes.of(run_of(each.head, each.body), each.number % LANE_SPAN) == SUCCESS:
                    log.losses.acknowledged_late(each)  # it arrived in time, while this author slept

    def confirm(self) -> None:
        """Acknowledge or reject the messages in memory according to the reader's last cursor."""
        outcomes, lane, handled = self._outcomes, self.lane, list[Receipt]()
        rejected: list[tuple[int, MessageOutcome]] = []
        highest = max((spans[-1].high for spans in outcomes.spans.values() if spans), default=0)
        for each in takewhile(lambda each: each.number <= highest, lane.core.unsettled.values()):
            if (outcome := outcomes.of(run_of(each.head, each.body), each.number)) == SUCCESS:
                handled.append(each)
            elif outcome is not None:
                rejected.append((each.number, outcome))
        if handled or rejected:
            self.progress_s, lane.receiver.is_forwarded = trio.current_time(), True
            for number, reason in rejected:
                lane.core.drop(number, reason.at_sender(), is_refused=True)
            lane.finish(handled)
            self.sleeper.wake()
