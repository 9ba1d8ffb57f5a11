"""The messages that simple consumers hold when their broker stops, as a note of their queue. Pure.

The note is written once, at a clean stop, and removed when the queue is next loaded. A receive thus costs no further
write, and after a crash its messages are delivered again.
"""

from typing import Final

import msgspec
from msgspec import Struct

HOLDS_NOTE: Final = "holds"


class StoredHold(Struct, frozen=True, array_like=True):
    """One received message. Times are in seconds, and count from the stop."""

    partition: int
    seq: int
    attempts: int
    age_s: float
    left_s: float
    attempt_id: str


class StoredReceiver(Struct, frozen=True, array_like=True):
    """What one requester holds of one channel."""

    channel_id: int
    owner: str
    stopped_us: int
    holds: list[StoredHold]


def encode_receivers(receivers: list[StoredReceiver]) -> bytes:
    """Return the note."""
    return msgspec.msgpack.encode(receivers)


def decode_receivers(note: bytes) -> list[StoredReceiver]:
    """Read the note. A damaged one holds nothing, so its messages are delivered again."""
    try:
        return msgspec.msgpack.decode(note, type=list[StoredReceiver])
    except msgspec.DecodeError, UnicodeDecodeError:
        return []
