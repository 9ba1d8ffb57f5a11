"""Reads a publish that release 0.4.0 or earlier left in an outbox. It is sent as stored (docs/spec/delivery.md)."""

from typing import Final

from dep2p.errors import ProtocolError
from dep2p.gossipsub.headers import message_headers
from dep2p.node.delivery.arrival import Arrival, LaneSource, message_of_record
from dep2p.node.history.capture.envelope import message_of
from dep2p.protocols.delivery.records import TopicRecord
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, app_headers
from dep2p.types import peer_id_bytes

_ASK: Final = b"\x00"
_DATA: Final = b"\x01"
_SIGNED: Final = b"\x02"
_SEQNO_BYTES: Final = 8


def single_arrival(source: LaneSource, number: int, headers: HeaderMap, body: bytes) -> Arrival:
    """Decode a received publish in the format of release 0.4.0 or earlier. Raises ProtocolError."""
    topic, seqno, kind = headers.get(HeaderKey.TOPIC), headers.get(HeaderKey.SEQNO), body[:1]
    if not isinstance(topic, str) or not isinstance(seqno, bytes) or len(seqno) != _SEQNO_BYTES:
        raise ProtocolError("a topic message lacks its TOPIC and SEQNO")
    if kind not in (_ASK, _DATA, _SIGNED):
        raise ProtocolError("a reliable topic message is neither a request for an acknowledgement nor data")
    try:
        given = message_headers(app_headers(headers))
    except ValueError as error:
        raise ProtocolError(f"a message for a topic with other headers than are allowed: {error}") from None
    # The id is made with the authenticated sender: no peer can make another peer's message count as seen.
    message = named = message_of_record(peer_id_bytes(source.peer), TopicRecord(topic, seqno, given.encoded, body[1:]))
    if kind == _SIGNED:
        end = 3 + int.from_bytes(body[1:3])
        message = message_of(body[3:end], body[end:])
        if (message.id, message.topic) != (named.id, topic):
            raise ProtocolError("the signed part of a message names another author, number or topic than its headers")
    return Arrival(source, number, source.peer, message, is_only_confirmation_request=kind == _ASK)
