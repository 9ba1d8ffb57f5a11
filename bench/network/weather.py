"""The fate of frames on a cable, pure: loss in its patterns, and packets that are too large for the path."""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

_ETHERNET_BYTES: Final = 14
_IP4: Final = b"\x08\x00"
_IP6: Final = b"\x86\xdd"
_ICMP: Final = 1
_ICMP6: Final = 58
_QUOTED_BYTES_IP4: Final = 28
"""A header without options and eight bytes (RFC 792)."""
_IP6_MTU_MIN: Final = 1_280
"""An error quotes as much of its packet as fits into this (RFC 4443, section 3.2)."""


@dataclass(slots=True)
class Weather:
    """The state of a cable, the same both ways but for what names a direction: out is from the machine to its switch.

    Each field may be changed at any time, and holds for the frames that come after.
    """

    delay_s: float = 0.0
    loss: float = 0.0
    """Share of frames that are lost, from 0 to 1."""
    loss_burst_frames: float = 1.0
    """Mean number of frames that are lost one after the other: 1 loses each frame by itself. The share stays."""
    reordering: float = 0.0
    """Share of frames, from 0 to 1, that later ones overtake: they take ``reordering_s`` longer."""
    reordering_s: float = 0.0
    bytes_per_s: float = float("inf")
    queue_s: float = float("inf")
    """How long a frame waits for its turn at ``bytes_per_s`` at most; frames that would wait longer are lost."""
    mtu_bytes: int | None = None
    """Larger IP packets are lost, those that may be fragmented too. None: no bound but the interface's."""
    has_mtu_errors: bool = False
    """Whether the sender of a packet that is too large gets ICMP's "fragmentation needed" or "packet too big"."""
    is_cut: bool = False
    is_mute: bool = False
    """Nothing leaves the machine, and all comes in."""
    is_deaf: bool = False
    """Nothing comes in, and all leaves."""
    refused: frozenset[bytes] = frozenset()
    """Hardware addresses of senders whose frames do not come in, as :meth:`bench.network.lab.Lab.partition` sets it."""
    frames: int = 0
    """Frames that have come to the cable, lost ones included."""
    lost: int = 0
    """Frames that were lost, for whatever reason."""


class Losses:
    """Which frames of one way are lost: each by itself, or in bursts (the model of Gilbert: a good and a bad state)."""

    def __init__(self, draw: Callable[[], float]) -> None:
        """``draw``: the next random number, from 0 to below 1."""
        self._draw = draw
        self._is_bad = False

    def is_lost(self, loss: float, burst_frames: float) -> bool:
        """Whether the next frame is lost."""
        if loss <= 0.0:
            self._is_bad = False
            return False
        if burst_frames <= 1.0 or loss >= 1.0:
            return self._draw() < loss
        if self._is_bad:
            self._is_bad = self._draw() >= 1.0 / burst_frames
        else:
            self._is_bad = self._draw() < loss / (1.0 - loss) / burst_frames
        return self._is_bad


def is_too_large(frame: bytes, mtu_bytes: int) -> bool:
    """Whether the IP packet in an Ethernet frame has more than ``mtu_bytes`` bytes. Frames of other protocols pass."""
    return len(frame) > _ETHERNET_BYTES + mtu_bytes and frame[12:14] in (_IP4, _IP6)


def too_large_answer(frame: bytes, mtu_bytes: int) -> bytes | None:
    """Return the frame that says to the sender of ``frame`` how large a packet may be (RFC 792 and 1191, RFC 4443).

    It comes from the packet's destination, since a cable has no address. None for a packet that may be fragmented, and
    for an ICMP packet of IPv6, as errors must not answer errors.
    """
    packet = frame[_ETHERNET_BYTES:]
    ethernet = frame[6:12] + frame[:6] + frame[12:14]
    if frame[12:14] == _IP4:
        if not packet[6] & 0x40:
            return None
        body = struct.pack("!BBHHH", 3, 4, 0, 0, mtu_bytes) + packet[:_QUOTED_BYTES_IP4]
        body = with_checksum(body, b"")
        header = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(body), 0, 0, 64, _ICMP, 0) + packet[16:20] + packet[12:16]
        return ethernet + header[:10] + struct.pack("!H", _checksum(header)) + header[12:] + body
    if packet[6] == _ICMP6:
        return None
    quoted = packet[: _IP6_MTU_MIN - 48]
    body = struct.pack("!BBHI", 2, 0, 0, mtu_bytes) + quoted
    addresses = packet[24:40] + packet[8:24]
    body = with_checksum(body, addresses + struct.pack("!II", len(body), _ICMP6))
    return ethernet + struct.pack("!IHBB", 0x6000_0000, len(body), _ICMP6, 64) + addresses + body


def with_checksum(body: bytes, pseudo_header: bytes) -> bytes:
    """Return an ICMP message, whose checksum is zero so far, with its checksum."""
    return body[:2] + struct.pack("!H", _checksum(pseudo_header + body)) + body[4:]


def _checksum(data: bytes) -> int:
    """The checksum of the internet protocols (RFC 1071)."""
    total: int = sum(word for (word,) in struct.iter_unpack("!H", data + b"\0" * (len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF
