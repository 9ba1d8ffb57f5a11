"""Converts a publish in the *single form* of release 0.4.0 or earlier to a record (docs/spec/delivery.md).

This node converts its own as it loads them. A member of wire level 16 still sends them as they are stored.
"""

from contextlib import suppress
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.gossipsub.headers import message_headers
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.delivery.arrival import Arrival, LaneSource, message_of_record
from dep2p.node.history.capture.envelope import message_of
from dep2p.protocols.delivery.records import TopicRecord, encode_topic_record
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, app_headers, decode_headers
from dep2p.types import peer_id_bytes

_DATA: Final = b"\x01"
_SIGNED: Final = b"\x02"
_SEQNO_BYTES: Final = 8


def _decoded(headers: HeaderMap, body: bytes) -> tuple[TopicRecord, RpcMessage | None]:
    """Return the record, and the signed message if the copy was for a capture. Raises ProtocolError."""
    topic, seqno, kind = headers.get(HeaderKey.TOPIC), headers.get(HeaderKey.SEQNO), body[:1]
    if not isinstance(topic, str) or not isinstance(seqno, bytes) or len(seqno) != _SEQNO_BYTES:
        raise ProtocolError("a topic message lacks its TOPIC and SEQNO")
    if kind == _SIGNED:
        end = 3 + int.from_bytes(body[1:3])
        signed = message_of(body[3:end], body[end:])
        return TopicRecord(topic, seqno, signed.headers.encoded, signed.data), signed
    if kind != _DATA:
        raise ProtocolError("a reliable topic message has no data")
    try:
        return TopicRecord(topic, seqno, message_headers(app_headers(headers)).encoded, body[1:]), None
    except ValueError as error:
        raise ProtocolError(f"a message for a topic with other headers than are allowed: {error}") from None


def as_record(head: bytes, flags: int, body: bytes) -> tuple[bytes, int, bytes]:
    """Return the head, flags and body of a stored publish as a record has them."""
    with suppress(ProtocolError):  # a damaged one is sent as it is, and its receiver refuses it
        return b"", 0, encode_topic_record(_decoded(decode_headers(head), body)[0])
    return head, flags, body


def single_arrival(source: LaneSource, number: int, headers: HeaderMap, body: bytes) -> Arrival:
    """Decode a received publish in the single form. Raises ProtocolError."""
    record, signed = _decoded(headers, body)
    # The id is made with the authenticated sender: no peer can make another peer's message count as seen.
    named = message_of_record(peer_id_bytes(source.peer), record)
    if signed is not None and (signed.id, signed.topic) != (named.id, named.topic):
        raise ProtocolError("the signed part of a message names another author, number or topic than its headers")
    return Arrival(source, number, source.peer, signed or named, record)
