"""Writes the trace events that show where a reliable message went. It is used only while tracing is on."""

from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256

import trio

from dep2p.errors import ProtocolError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.delivery.arrival import Arrival, message_of_record
from dep2p.node.delivery.receipts import Receipt, Statuses, is_left_to_other_readers
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.tracing.backlogs import Backlog
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.delivery.lanes import (
    LANE_SPAN,
    PARCEL_LANES,
    UNASKED_LANE,
    UNCAPTURED_LANE,
    is_of_author,
    split_key,
)
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.outcome_codes import OutcomeCode
from dep2p.protocols.delivery.parcels import SIGNATURE_BYTES, Parcel, decoded
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import delivery_message_id
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.traces.schema import BacklogState
from dep2p.types import PeerId, RealmId, peer_id_bytes

_STATES = {
    DeliveryState.CREATED: "created",
    DeliveryState.SENDING: "sending",
    DeliveryState.ACKNOWLEDGED: "acknowledged",
    DeliveryState.FAILED: "failed",
    DeliveryState.EXPIRED: "expired",
}
"""The delivery states that are traced, with their names in the trace. The other states add no information."""


def trace_late_acknowledgement(log: TraceLog, lost: LostMessage, epoch: bytes, realm: RealmId) -> None:
    """Record that a message which has expired at its sender had arrived in time."""
    if log.is_sampled(msg := delivery_message_id(epoch, lost.number % LANE_SPAN)):
        event = schema.DeliveryEvent(V, log.node, 0, log.t_us(), msg, lost.peer, "acknowledged", lost.topic)
        event.position, event.realm = lost.number, realm
        log.put(event)


def trace_forwarded(log: TraceLog, arrival: Arrival, realm: RealmId) -> None:
    """Trace the arrival of a message that came in a parcel, from a holder or through the mesh.

    A parcel lacks the epoch of its author's lane, so the event's message id is derived from the run id instead.
    """
    assert arrival.place is not None
    key, run, number = arrival.place
    if log.is_sampled(msg := delivery_message_id(run, number)):
        event = schema.DeliveryEvent(V, log.node, 0, log.t_us(), msg, arrival.author, "received", arrival.message.topic)
        event.position, event.realm = split_key(key)[1] * LANE_SPAN + number, realm
        event.reason = schema.FORWARDED_BY + arrival.source.peer
        log.put(event)


def trace_passed_on(log: TraceLog, messages: Iterable[RpcMessage], sender: PeerId, realm: RealmId) -> None:
    """Trace that this node passes on ``messages`` from ``sender`` in the mesh. It need not read them."""
    t, reason = log.t_us(), schema.FORWARDED_BY + sender
    for each in messages:
        if log.is_sampled(each.id):
            log.put(schema.HoldEvent(V, log.node, 0, t, each.id, each.topic, "relayed", reason=reason, realm=realm))


def member_backlogs(
    lanes: Iterable[PeerSender], is_reachable: Callable[[PeerId], bool], realm: RealmId
) -> Iterator[Backlog]:
    """Yield what each lane has of this node's own messages, also on disk. A holder's copies count at their authors."""
    now_s = trio.current_time()
    for lane in lanes:
        oldest = lane.core.oldest
        if oldest is not None and is_of_author(lane.lane) and lane.lane != UNASKED_LANE:
            state: BacklogState = "unhandled" if is_reachable(lane.peer) else "absent"
            name = "" if oldest.topic else oldest.name
            yield Backlog(state, realm, lane.backlog, now_s - oldest.created_s, lane.peer, oldest.topic, name)


def _word_for(message: Receipt, state: DeliveryState) -> str | None:
    word = _STATES.get(state)
    if word == "failed" and (message.code is OutcomeCode.PASSED_ON or is_left_to_other_readers(message)):
        return "passed_on"
    return "left_to_repair" if message.is_spare and word in ("failed", "expired") else word


def trace_hold(log: TraceLog, message: Receipt, state: DeliveryState, realm: RealmId) -> None:
    """Trace that the outbox starts or stops keeping a publish for a reader, under the publish's pub/sub message id.

    If ``message`` is a parcel, each publish in it gets an event.
    """
    word, is_publish = _word_for(message, state), bool(message.topic) and not message.head
    if word is None or word == "sending" or not is_publish:
        return
    reader = None if message.lane in (UNASKED_LANE, UNCAPTURED_LANE) else message.peer
    try:
        outer = decode_topic_record(message.body)
        records = decoded(outer.data[SIGNATURE_BYTES:], Parcel).records if message.lane in PARCEL_LANES else [outer]
    except ProtocolError:  # damaged on disk, which the log reports as its failure
        return
    if reader == log.node and not outer.group:  # a job that stays here tells that no other worker misses it
        return
    author, word = peer_id_bytes(PeerId(outer.author or log.node)), "held" if word == "created" else word
    reason, code = (None, None) if word in ("held", "acknowledged") else (message.reason, message.code.value)
    for record in records:
        if log.is_sampled(msg := sha256(author + record.seqno).digest()[:16]):
            log.put(
                schema.HoldEvent(
                    V, log.node, 0, log.t_us(), msg, record.topic, word, reader, reason, code=code, realm=realm
                )
            )


def trace_pooled(log: TraceLog, message: Receipt, realm: RealmId) -> None:
    """Trace that the outbox keeps one copy of a publish for offline subscribers. Each gets a hold when it returns."""
    record = decode_topic_record(message.body)
    if log.is_sampled(msg := message_of_record(peer_id_bytes(PeerId(record.author or log.node)), record).id):
        log.put(schema.HoldEvent(V, log.node, 0, log.t_us(), msg, record.topic, "pooled", realm=realm))


class TracedStatuses(Statuses):
    """Writes the changes of state of reliable messages, at their sender, to a trace."""

    def __init__(
        self,
        watchers: dict[Statuses, None],
        on_change: Callable[[], None],
        log: TraceLog,
        epoch_of: Callable[[Receipt], bytes],
    ) -> None:
        """``epoch_of`` returns the epoch of a message's lane, which is part of the message's id in the trace."""
        super().__init__(watchers, on_change)
        self._log = log
        self._epoch_of = epoch_of

    def record(self, message: Receipt, state: DeliveryState, realm: RealmId) -> None:
        """Write a message's new state to the trace."""
        word = _word_for(message, state)
        if word is None:
            return
        trace_hold(self._log, message, state, realm)
        log, peer, number = self._log, message.peer, message.number
        msg = delivery_message_id(self._epoch_of(message), number)
        if log.is_sampled(msg):
            topic, attempt = message.topic or None, message.tries or None
            position = message.lane * LANE_SPAN + number
            event = schema.DeliveryEvent(V, log.node, 0, log.t_us(), msg, peer, word, topic, attempt, position)
            event.reason, event.name, event.realm = message.reason or None, None if topic else message.name, realm
            event.code = message.code.value if state in (DeliveryState.FAILED, DeliveryState.EXPIRED) else None
            log.put(event)
        if word in ("failed", "expired") and message.topic and not message.head:
            self._record_loss(message, realm)

    def _record_loss(self, message: Receipt, realm: RealmId) -> None:
        """Trace a lost publish under its pub/sub id, so that reports count the loss for its topic."""
        log, record = self._log, decode_topic_record(message.body)
        msg = message_of_record(peer_id_bytes(PeerId(record.author or log.node)), record).id
        if record.served is None and log.is_sampled(msg):
            event = schema.DiscardEvent(V, log.node, 0, log.t_us(), msg, record.topic, "the outbox", message.reason)
            event.peer, event.realm = None if message.peer == log.node else message.peer, realm
            log.put(event)
