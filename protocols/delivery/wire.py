"""Frames of reliable delivery: HELLO and messages one way, acknowledgements the other (docs/spec/delivery.md). Pure.

A message is an ACK_REQUEST frame whose ``req_id`` is its number for this receiver and whose payload is that of a
NOTIFY. ``req_id`` 0 is HELLO: the name of the numbering, and the number up to which it is settled. Small messages with
the same headers and numbers in a row travel together, as one ACK_REQUESTS frame.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.errors.outside_text import cut_utf8
from dep2p.protocols.delivery.lanes import has_link
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.delivery.outcome_words import decode_rejection, rejection_number, words_for_level_16
from dep2p.protocols.wire.frame import HEADER, HEADERS, VERSION, Frame, FrameType, encode_frame
from dep2p.protocols.wire.headers import HeaderMap
from dep2p.protocols.wire.levels import OUTCOME_CODES, WIRE_LEVEL

EPOCH_BYTES: Final = 8
ASK_CLOCK: Final = encode_frame(FrameType.CLOCK, b"")
"""Asks the other end of a link for a CLOCK frame with its time."""
NUMBER_MAX: Final = 0xFFFF_FFFF
WINDOW_MAX: Final = 65_536
"""How far a message's number may be above the lowest unsettled one. This bounds the memory of a receiver."""
REASON_BYTES_MAX: Final = 256
RANGES_MAX: Final = 4_096
"""The most ranges of handled messages in one ACK frame, and also the most rejections."""

BATCH_ITEMS_MAX: Final = 1_024
"""The most messages in one ACK_REQUESTS frame."""
BATCH_BYTES_MAX: Final = 65_536
"""The largest payload of an ACK_REQUESTS frame. Every receiver accepts it, whatever its size limit for one message."""

_COUNT: Final = struct.Struct(">H")
_HELLO: Final = struct.Struct(">8sI")
_COUNTS: Final = struct.Struct(">IHH")
_RANGE: Final = struct.Struct(">II")
_REJECTED: Final = struct.Struct(">IB")
_IDLE: Final = b"\x01"
_ACK: Final = int(FrameType.ACK)
_ACK_REQUEST: Final = int(FrameType.ACK_REQUEST)
_ACK_REQUESTS: Final = int(FrameType.ACK_REQUESTS)
_ONE_RANGE: Final = struct.Struct(">BBHIIIHHII")
"""The layout of a whole ACK frame with a single range, which is by far the most common."""


def delivery_protocol(realm_id: str) -> str:
    """Return the id of the stream protocol that carries reliable messages in a realm."""
    return f"/dep2p/app/{realm_id}/delivery/1.0.0"


def delivery_message_id(epoch: bytes, number: int) -> bytes:
    """Return the id under which sender and receiver trace a reliable message: its lane's epoch, then its number."""
    return epoch + number.to_bytes(8, "big")


class Hello(Struct, frozen=True):
    """The sender's first frame on a lane's link. It is sent again as ``settled`` grows."""

    epoch: bytes
    """The id of the sender's current sequence of message numbers for this receiver."""
    settled: int
    """The sender will not send any message up to this number again, so the receiver may forget those messages."""
    lane: int = 0


@dataclass(frozen=True, slots=True)
class Ack:
    """A receiver's acknowledgement of messages, by their numbers on this link."""

    received: int = 0
    """All messages sent on this link up to this number have arrived, though not necessarily been handled.

    0 reports no new arrival. The receiver also sends it as a heartbeat while handlers run.
    """
    handled: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The numbers of the messages that were handled successfully, as inclusive ranges."""
    rejected: list[tuple[int, MessageOutcome]] = field(default_factory=list[tuple[int, MessageOutcome]])
    """The number of each message that the receiver refuses for good, with the reason."""
    is_idle: bool = False
    """Whether the receiver has reported all results and runs no handler. Its other received messages wait for a
    program."""


def encode_hello(hello: Hello) -> bytes:
    """Encode a HELLO frame."""
    return encode_frame(
        _ACK_REQUEST, _HELLO.pack(hello.epoch, hello.settled) + (bytes([hello.lane]) if hello.lane else b"")
    )


def decode_hello(frame: Frame) -> Hello:
    """Decode a HELLO frame. Raises :class:`ProtocolError`."""
    lane = int.from_bytes(frame.payload[_HELLO.size : _HELLO.size + 1])
    if frame.flags or len(frame.payload) != _HELLO.size + bool(lane) or not has_link(lane):
        raise ProtocolError(f"invalid HELLO with flags 0x{frame.flags:04x} and {len(frame.payload)} bytes")
    epoch, settled = _HELLO.unpack_from(frame.payload)
    return Hello(epoch, settled, lane)


def encode_batch(number: int, head: bytes, bodies: Sequence[bytes]) -> list[bytes]:
    """Encode messages from ``number`` on, with the same encoded headers, as the pieces of one frame. `fits_batch` must
    hold."""
    count = len(bodies)
    payload_bytes = _COUNT.size + 4 * count + len(head) + sum(map(len, bodies))
    front = struct.pack(f">H{count}I", count, *map(len, bodies))
    header = HEADER.pack(VERSION, _ACK_REQUESTS, HEADERS, number, payload_bytes)
    return [header, front, head, *bodies]


def fits_batch(head: bytes, bodies: Sequence[bytes]) -> bool:
    """Whether there are several messages, and they fit into one ACK_REQUESTS frame."""
    count = len(bodies)
    return (
        1 < count <= BATCH_ITEMS_MAX and _COUNT.size + 4 * count + len(head) + sum(map(len, bodies)) <= BATCH_BYTES_MAX
    )


def decode_batch(frame: Frame, split: Callable[[bytes], tuple[HeaderMap, bytes]]) -> tuple[HeaderMap, list[bytes]]:
    """Decode an ACK_REQUESTS frame into the shared headers and the bodies, which are numbered from ``req_id`` on.

    ``split`` separates the headers from the rest of a payload. Raises :class:`ProtocolError`.
    """
    payload = frame.payload
    if frame.flags != HEADERS or not frame.req_id or not _COUNT.size <= len(payload) <= BATCH_BYTES_MAX:
        raise ProtocolError(
            f"invalid ACK_REQUESTS with flags 0x{frame.flags:04x}, req_id {frame.req_id} and {len(payload)} bytes"
        )
    [count] = _COUNT.unpack_from(payload)
    at = _COUNT.size + 4 * count
    if not 1 <= count <= BATCH_ITEMS_MAX or at > len(payload) or frame.req_id + count - 1 > NUMBER_MAX:
        raise ProtocolError(
            f"invalid ACK_REQUESTS of {count} messages from {frame.req_id} on, with {len(payload)} bytes"
        )
    sizes = struct.unpack_from(f">{count}I", payload, _COUNT.size)
    headers, rest = split(payload[at:])
    if sum(sizes) != len(rest):
        raise ProtocolError(f"ACK_REQUESTS says {sum(sizes)} bytes of bodies and has {len(rest)}")
    bodies: list[bytes] = []
    start = 0
    for size in sizes:
        bodies.append(rest[start : start + size])
        start += size
    return headers, bodies


def encode_ack(ack: Ack, level: int = WIRE_LEVEL) -> bytes:
    """Encode an ACK frame for a sender of that wire level. `split_ack` keeps it within `RANGES_MAX`."""
    parts = [_COUNTS.pack(ack.received, len(ack.handled), len(ack.rejected))]
    parts += [_RANGE.pack(low, high) for low, high in ack.handled]
    for number, reason in ack.rejected:
        text = cut_utf8(reason.text if level >= OUTCOME_CODES else words_for_level_16(reason), REASON_BYTES_MAX - 1)
        parts.append(_REJECTED.pack(number, len(text)) + text)
    if level >= OUTCOME_CODES:
        parts.append(bytes(rejection_number(reason) for _number, reason in ack.rejected))
    if ack.is_idle:
        parts.append(_IDLE)
    return encode_frame(_ACK, b"".join(parts))


def decode_ack(frame: Frame) -> Ack:
    """Decode an ACK frame. Raises :class:`ProtocolError` for a malformed one; the sender checks the numbers."""
    payload = frame.payload
    if frame.flags or frame.req_id or len(payload) < _COUNTS.size:
        raise ProtocolError(
            f"invalid ACK with flags 0x{frame.flags:04x}, req_id {frame.req_id} and {len(payload)} bytes"
        )
    received, ranges, rejections = _COUNTS.unpack_from(payload)
    at = _COUNTS.size
    if ranges > RANGES_MAX or rejections > RANGES_MAX or at + ranges * _RANGE.size > len(payload):
        raise ProtocolError("ACK with more ranges than allowed or than it has bytes for")
    handled: list[tuple[int, int]] = []
    for _ in range(ranges):
        low, high = _RANGE.unpack_from(payload, at)
        at += _RANGE.size
        if not 1 <= low <= high:
            raise ProtocolError(f"invalid ACK of the range {low} to {high}")
        handled.append((low, high))
    texts: list[tuple[int, str]] = []
    for _ in range(rejections):
        if at + _REJECTED.size > len(payload):
            raise ProtocolError("ACK is cut off")
        number, size = _REJECTED.unpack_from(payload, at)
        at += _REJECTED.size
        text = payload[at : at + size]
        if len(text) != size or not number:
            raise ProtocolError("ACK is cut off or rejects number 0")
        at += size
        texts.append((number, text.decode("utf-8", "replace")))
    is_idle = not handled and not texts and payload[at:] == _IDLE
    codes = b"" if is_idle else payload[at:]
    if len(codes) not in (0, rejections):
        raise ProtocolError("ACK with trailing bytes")
    rejected = [(number, decode_rejection(text, codes[i] if codes else None)) for i, (number, text) in enumerate(texts)]
    return Ack(received, handled, rejected, is_idle)


def as_ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Return inclusive ranges of these numbers, which may come in any order."""
    ranges: list[tuple[int, int]] = []
    ordered = sorted(set(numbers))
    if ordered and ordered[-1] - ordered[0] == len(ordered) - 1:  # nearly always
        return [(ordered[0], ordered[-1])]
    low = high = 0
    for number in ordered:
        if number == high + 1 and high:
            high = number
        elif number != high or not high:
            if high:
                ranges.append((low, high))
            low = high = number
    if high:
        ranges.append((low, high))
    return ranges


def split_ack(
    received: int, numbers: Sequence[int], rejected: Sequence[tuple[int, MessageOutcome]], level: int = WIRE_LEVEL
) -> list[bytes]:
    """Encode handled ``numbers`` and rejections as one or more ACK frames, each within the size limit."""
    ranges = as_ranges(numbers)
    if len(ranges) == 1 and not rejected:
        return [_ONE_RANGE.pack(VERSION, _ACK, 0, 0, _COUNTS.size + _RANGE.size, received, 1, 0, *ranges[0])]
    frames: list[bytes] = []
    size = 256
    for start in range(0, max(len(ranges), len(rejected), 1), size):
        frames.append(
            encode_ack(Ack(received, ranges[start : start + size], list(rejected[start : start + size])), level)
        )
    return frames
