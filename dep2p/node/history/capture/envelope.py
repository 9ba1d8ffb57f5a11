"""A published message as queues keep it: its data is the body, and the rest of what its author signed is an *envelope*.

The envelope is a header of the queue's message, and the topic is its key. So ordinary consumers read a capturing queue,
and an export can be imported into another.
"""

import hashlib
import struct
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from dep2p.base.concurrency.two_cores import all_pass
from dep2p.base.encoding.cbor import BYTES, MAP, TEXT, encode_bytes, encode_text, head
from dep2p.errors import HeadersTooLargeError, ProtocolError
from dep2p.gossipsub.chained_headers import decoded_chained_headers
from dep2p.gossipsub.codecs.realm_batch import AUTHOR_PREFIX, signed_bytes
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders, OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.signing.merkle_batch import is_proof
from dep2p.protocols.capture.wire import Row
from dep2p.protocols.queues.attributes import (
    CAPTURE_HEADERS,
    CAPTURED_HEADER,
    ENVELOPE_FIRST,
    ENVELOPE_FRONT,
    HEADERS_FIRST,
    LEFT_KEY,
    REPAIRED_KEY,
    SENDER_HEADER,
    readable_attributes,
    repaired_us,
)
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.wire.frames import ATTRIBUTES_BYTES_MAX
from dep2p.protocols.wire.cbor import encode_canonical
from dep2p.types import peer_id_from_bytes

_SENDER_KEY: Final = encode_text(SENDER_HEADER)
_ENVELOPE_KEY: Final = encode_text(CAPTURED_HEADER)
_CAPTURED_BY: Final = int(OwnHeader.CAPTURED_BY)
_CHECKED_TOGETHER: Final = 128
AUTHOR_KEY_BYTES: Final = 15
"""How many bytes from the end of an author's peer id form the start of its streams' names (`stream_of`)."""

_TEXT_HEADS: Final = [head(TEXT, size) for size in range(256)]
_BYTES_HEADS: Final = [head(BYTES, size) for size in range(1_024)]

sender_of: Final = lru_cache(maxsize=4_096)(peer_id_from_bytes)


def envelope_of(message: RpcMessage) -> bytes:
    """Encode the envelope of a signed message. If it was signed in a batch, its ``proof`` must already be set."""
    topic = message.topic.encode()
    front = ENVELOPE_FRONT.pack(message.author, message.seqno, message.signature, len(message.proof), len(topic))
    return b"".join((front, message.proof, topic, message.headers.encoded))


def describe(envelope: bytes) -> tuple[str, bytes, int]:
    """Return the topic, author and seqno of an envelope from `envelope_in`."""
    author, seqno, _signature, proof_size, topic_size = ENVELOPE_FRONT.unpack_from(envelope)
    start = ENVELOPE_FRONT.size + proof_size
    return envelope[start : start + topic_size].decode(errors="replace"), author, int.from_bytes(seqno)


def message_of(envelope: bytes, data: bytes) -> RpcMessage:
    """Rebuild a message from its envelope and data. Its signature is not checked yet. Raises ProtocolError."""
    try:
        author, seqno, signature, proof_size, topic_size = ENVELOPE_FRONT.unpack_from(envelope)
        start = ENVELOPE_FRONT.size + proof_size
        end = start + topic_size
        topic, proof = envelope[start:end].decode(), envelope[ENVELOPE_FRONT.size : start]
    except struct.error, UnicodeDecodeError:
        raise ProtocolError("a captured message is malformed") from None
    if end > len(envelope) or not author.startswith(AUTHOR_PREFIX) or (proof and not is_proof(proof)):
        raise ProtocolError("a captured message is malformed")
    message_id = hashlib.sha256(author + seqno).digest()[:16]
    message = RpcMessage(message_id, author, seqno, topic, data, signature, b"", b"", proof)
    if end < len(envelope):
        message.headers = decoded_chained_headers(envelope[end:])
    if seqno[0] and topic_size < len(_TEXT_HEADS) and len(data) < len(_BYTES_HEADS):  # the same, in half the time
        heads = _TEXT_HEADS[int(topic_size)], _BYTES_HEADS[len(data)]
        parts: tuple[bytes, ...] = (
            author,
            b"\x1b",
            seqno,
            heads[0],
            envelope[start:end],
            heads[1],
            data,
            envelope[end:],
        )
        message.wire = (b"\x85\x58\x26" if end < len(envelope) else b"\x84\x58\x26") + b"".join(parts)
    else:
        message.wire = signed_bytes(message)
    message.signed_end = len(message.wire)
    return message


@lru_cache(maxsize=4_096)
def _sender_header(author: bytes) -> bytes:
    return _SENDER_KEY + encode_text(sender_of(author))


def attributes_of(message: RpcMessage, stored_us: int = 0, left_ms: int | None = None) -> bytes:
    """Return the attributes under which a queue stores a message. Raises HeadersTooLargeError.

    ``stored_us``: for a message from another copy, when it was first stored.
    ``left_ms``: the time from that first storing to its deadline, if it has one.
    """
    own = _ENVELOPE_KEY + encode_bytes(envelope_of(message)) + _sender_header(message.author)
    key = b"\x61k" + encode_text(message.topic)
    left = b"" if left_ms is None else LEFT_KEY + encode_canonical(left_ms)
    room = ATTRIBUTES_BYTES_MAX - len(own) - len(key) - len(left) - 5
    if room < 0:
        raise HeadersTooLargeError(f"its headers are {-room} bytes too large to be stored with its signature")
    copies: list[bytes] = []
    if stored_us and len(dated := REPAIRED_KEY + encode_canonical(stored_us)) <= room:
        copies, room = [dated], room - len(dated)
    if left:
        copies.append(left)
    if (
        0 < message.headers.size_bytes <= room and message.headers
    ):  # for consumers and filters; subscribers read the envelope
        named = [each for each in message.headers.items() if each[0] not in CAPTURE_HEADERS]
        copies += [encode_text(name) + encode_canonical(value) for name, value in named]
    return b"".join((HEADERS_FIRST, head(MAP, 2 + len(copies)), own, *copies, key))


def _leading_envelope(attributes: bytes) -> bytes:
    """Return the envelope if it is the first header, as `attributes_of` writes it. The other headers are not read."""
    if (found := ENVELOPE_FIRST.match(attributes)) is None:
        return b""
    start = found.end()
    end = start + int.from_bytes(found[1] or found[2])
    return attributes[start:end] if end <= len(attributes) else b""


def envelope_in(attributes: bytes) -> bytes:
    """Return the envelope in the attributes of a stored message; empty if it was not captured."""
    envelope: object = _leading_envelope(attributes) or readable_attributes(attributes).headers.get(CAPTURED_HEADER)
    return envelope if isinstance(envelope, bytes) and len(envelope) > ENVELOPE_FRONT.size else b""


def captured_envelope(message: QueuedMessage) -> bytes:
    """Return a captured message's envelope. Messages that members put into the queue directly have none, since they
    could forge last values."""
    return b"" if message.author else envelope_in(message.attributes)


def first_stored_us(message: QueuedMessage) -> int:
    """Return when a copy first stored a message, on this node's clock."""
    return repaired_us(message.attributes) or message.published_us


def _stream(author: bytes, is_reliable: bool) -> bytes:
    return author[-AUTHOR_KEY_BYTES:] + (b"r" if is_reliable else b"p")


def stream_of(message: RpcMessage) -> bytes:
    """Return the name of a message's stream. An author's reliable and plain messages are two streams, each with its own
    order."""
    return _stream(message.author, _CAPTURED_BY in message.headers.own_keys)


def identify(envelope: bytes) -> tuple[bytes, int, str]:
    """Return the stream, seqno and topic of an envelope from `envelope_in`."""
    topic, author, seqno = describe(envelope)
    return _stream(author, _CAPTURED_BY in headers_in(envelope).own_keys), seqno, topic


def reliable_origin(envelope: bytes) -> tuple[bytes, int, MessageHeaders] | None:
    """Return the stream, seqno and headers of an envelope from `envelope_in`; None for a plain message."""
    author, seqno, _signature, proof_size, topic_size = ENVELOPE_FRONT.unpack_from(envelope)
    try:
        headers = decoded_chained_headers(envelope[ENVELOPE_FRONT.size + proof_size + topic_size :])
    except ProtocolError:
        return None
    return (_stream(author, True), int.from_bytes(seqno), headers) if _CAPTURED_BY in headers.own_keys else None


def headers_in(envelope: bytes) -> MessageHeaders:
    """Return the headers of an envelope from `envelope_in`; none if they are malformed."""
    try:
        return decoded_chained_headers(envelope[ENVELOPE_FRONT.size + sum(ENVELOPE_FRONT.unpack_from(envelope)[3:]) :])
    except ProtocolError:
        return NO_HEADERS


def seqno_in(row: Row) -> int:
    """Return the unverified seqno of a message in a page of history; 0 if its envelope is too short."""
    return describe(row[2])[2] if len(row[2]) >= ENVELOPE_FRONT.size else 0


def message_in(row: Row) -> RpcMessage | None:
    """Decode a row of a page of history, without checking its signature; None if it is malformed."""
    try:
        return message_of(row[2], row[3])
    except ProtocolError:
        return None


def authentic(rows: Sequence[Row], check: Callable[[RpcMessage], object]) -> Iterator[tuple[Row, RpcMessage | None]]:
    """Yield each row of a page of history with its decoded message, or with None if it is malformed or forged.

    ``check`` verifies a message's signature, and returns None if that is valid.
    """
    for start in range(0, len(rows), _CHECKED_TOGETHER):
        step = [(row, message_in(row)) for row in rows[start : start + _CHECKED_TOGETHER]]
        # The check of a message without a proof uses no cache, so it is safe in a second thread.
        alone = [message for _, message in step if message is not None and not message.proof]
        are_signed = all_pass(lambda message: check(message) is None, alone)
        for row, message in step:
            is_signed = message is not None and ((are_signed and not message.proof) or check(message) is None)
            yield row, message if is_signed else None
