"""Checks the frames that a member has sent, before any of them reaches the folder."""

import io
from typing import Annotated, Final, NamedTuple

import msgspec
import zstandard
from msgspec import Meta, Struct

from dep2p.traces.files import frames_from

_UNPACKED_BYTES_MAX: Final = 64 << 20
_YEAR_9999_US: Final = 253_370_764_800_000_000


class _EventHead(Struct, gc=False):
    node: str
    seq: Annotated[int, Meta(ge=0, lt=2**62)]
    t: Annotated[int, Meta(ge=0, lt=_YEAR_9999_US)]


_decoder: Final = msgspec.json.Decoder(_EventHead)


class Piece(NamedTuple):
    """The start of some data: intact frames without a gap, or else one damaged frame, which has no ``events``."""

    size_bytes: int
    events: int = 0
    first_seq: int = 0
    first_t_us: int = 0


def first_piece(data: bytes, node: str, least_seq: int) -> Piece:
    """Return the longest intact start of ``data``, which must not be empty.

    A frame is intact if its checksum holds, and its lines are events of ``node`` with consecutive numbers. The first
    number is ``least_seq`` or more. So a member can neither repeat its events nor write those of another one.
    """
    piece = Piece(0)
    unpacker = zstandard.ZstdDecompressor()
    for start, end in frames_from(io.BytesIO(data), 0):
        events = _events(data[start:end], node, unpacker)
        if not piece.events:
            if not events or events[0].seq < least_seq:
                return Piece(end)
            piece = Piece(0, 0, events[0].seq, events[0].t)
        elif not events or events[0].seq != piece.first_seq + piece.events:
            break
        piece = piece._replace(size_bytes=end, events=piece.events + len(events))
    return piece if piece.events else Piece(len(data))


def _events(frame: bytes, node: str, unpacker: zstandard.ZstdDecompressor) -> list[_EventHead]:
    """Return the events of a frame, or none if it is damaged."""
    try:
        if not 0 < zstandard.frame_content_size(frame) <= _UNPACKED_BYTES_MAX:
            return []
        text = unpacker.decompress(frame)
        events = _decoder.decode_lines(text)
    except zstandard.ZstdError, ValueError, RecursionError:
        return []
    if not events or not text.endswith(b"\n") or text.count(b"\n") != len(events):
        return []
    is_intact = all(event.seq == seq and event.node == node for seq, event in enumerate(events, events[0].seq))
    return events if is_intact else []
