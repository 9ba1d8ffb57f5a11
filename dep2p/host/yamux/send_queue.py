"""The send queue of a yamux session: control frames first, then one quantum of each stream in turn."""

from collections.abc import Callable

from dep2p.host.yamux.frames import DATA, FIN, HEADER, HEADER_BYTES, PING, VERSION, WINDOW_UPDATE, encode_header
from dep2p.host.yamux.stream_state import StreamState

CONTROL_BYTES_MAX = 262_144
"""Control frames that wait because the peer does not read."""
QUANTUM_BYTES = 65_507
"""Bytes that one stream may send before the next one's turn: with its header exactly one full Noise message."""
ALONE_BYTES = 524_288
"""The frame size while no other stream is waiting: each frame costs both ends a pass. rust-yamux accepts 1 MiB."""
FRESH_BYTES_MAX = 16_384
"""A stream that becomes ready with no more than this goes before the streams that have been sending all along."""
FRESH_AHEAD_BYTES = 32_768
"""Bytes by which such streams may exceed the limit on the bytes in flight."""
_FRAGMENT_BYTES_MIN = 1_024  # a shorter rest of a buffer is left empty rather than filled with a fragment
_NO_STOP = 2**62


def _nothing_waits() -> None:
    """A no-op that replaces a closed queue's callback, so that the queue does not keep its session alive."""


def _nothing_ends(_stream: StreamState) -> None:
    """The same."""


class YamuxSendQueue:
    """The frames to send of one session. ``on_output`` is called when there is something where there was nothing,
    ``on_fin`` when a stream's FIN has left."""

    __slots__ = (
        "_control",
        "_direct_stop",
        "_fresh",
        "_fresh_stop",
        "_on_fin",
        "_on_output",
        "_ring",
        "_ring_stop",
        "bytes_out",
        "frames_out",
        "is_closed",
    )

    def __init__(self, on_output: Callable[[], None], on_fin: Callable[[StreamState], None]) -> None:
        self.frames_out: int = 0
        self.bytes_out: int = 0
        self.is_closed: bool = False
        self._on_output = on_output
        self._on_fin = on_fin
        self._control = bytearray()
        self._fresh: list[StreamState] = []
        self._ring: list[StreamState] = []
        self._ring_stop = self._fresh_stop = self._direct_stop = _NO_STOP

    @property
    def has_output(self) -> bool:
        """Whether `fill` has something to write."""
        if self._control:
            return True
        least = self.bytes_out + HEADER_BYTES + _FRAGMENT_BYTES_MIN
        return bool((self._fresh and least <= self._fresh_stop) or (self._ring and least <= self._ring_stop))

    def limit(
        self, stop_bytes: float, bulk_bytes: float, direct_bytes: float, ahead_bytes: float = FRESH_AHEAD_BYTES
    ) -> None:
        """Set values of ``bytes_out`` as limits; the caller looks at `has_output` afterwards.

        Streams with little to send may go ``ahead_bytes`` past ``stop_bytes``. Others end there or at
        ``bulk_bytes``, whichever is first. `frame_now` also declines beyond ``direct_bytes``.
        """
        self._fresh_stop = int(min(stop_bytes + min(ahead_bytes, FRESH_AHEAD_BYTES), _NO_STOP))
        self._ring_stop = int(min(stop_bytes, bulk_bytes, _NO_STOP))
        self._direct_stop = int(min(direct_bytes, self._ring_stop))

    @property
    def control_bytes(self) -> int:
        """Bytes of the frames without a body that wait."""
        return len(self._control)

    def send_control(self, kind: int, flags: int, stream_id: int, length: int) -> bool:
        """Queue a frame without a body; False when too many wait already, because the peer does not read."""
        if self.is_closed:
            return True
        control = self._control
        if len(control) >= CONTROL_BYTES_MAX:
            return False
        was_silent = not self.has_output
        control += encode_header(kind, flags, stream_id, length)
        if was_silent:
            self._on_output()
        return True

    def take_ping(self) -> bytes | None:
        """Return a ping or pong that is the only control frame; the caller sends it."""
        if len(self._control) != HEADER_BYTES or self._control[1] != PING:
            return None
        frame = bytes(self._control)
        self._control.clear()
        self.frames_out += 1
        self.bytes_out += HEADER_BYTES
        return frame

    def frame_now(self, stream: StreamState, data: bytes | bytearray) -> bytes | None:
        """Return the frame of a write that skips the queue, behind the waiting control frames; the caller sends them.

        Returns None, with nothing done, when the write has to wait for other streams, its window or `limit`.
        """
        size = len(data)
        if self._ring or self._fresh or not 0 < size <= QUANTUM_BYTES or size > stream.send_window:
            return None
        if self.bytes_out + size > self._direct_stop:
            return None
        stream.send_window -= size
        frames = HEADER.pack(VERSION, DATA, 0, stream.id, size) + data
        if self._control:
            self.frames_out += len(self._control) // HEADER_BYTES
            frames = bytes(self._control) + frames
            self._control.clear()
        self.frames_out += 1
        self.bytes_out += len(frames)
        return frames

    def schedule(self, stream: StreamState) -> None:
        """Give the stream a turn: it has bytes to send and a window for them."""
        if self.is_closed or stream.is_scheduled:
            return
        was_silent = not self.has_output
        stream.is_scheduled = True
        (self._fresh if stream.unsent_bytes <= FRESH_BYTES_MAX else self._ring).append(stream)
        if was_silent:
            self._on_output()

    def unschedule(self, stream: StreamState) -> None:
        """Take back the stream's turn."""
        if stream.is_scheduled:
            (self._fresh if stream in self._fresh else self._ring).remove(stream)
            stream.is_scheduled = False

    def close(self) -> None:
        """Drop everything, now and later."""
        self.is_closed = True
        self._on_output, self._on_fin = _nothing_waits, _nothing_ends
        self._control.clear()
        self._fresh.clear()
        self._ring.clear()

    def fill(self, out: memoryview) -> int:
        """Write the next frames to the start of ``out``; return how many bytes, 0 when nothing can be sent now."""
        position, room = 0, len(out)
        control = self._control
        if control:
            position = min(len(control), room) // HEADER_BYTES * HEADER_BYTES
            out[:position] = control[:position]
            del control[:position]
            self.frames_out += position // HEADER_BYTES
        fresh, ring = self._fresh, self._ring
        fresh_until = room // 2 if ring else room  # so that small messages cannot starve bulk streams
        while ring or fresh:
            ring_left = self._ring_stop - self.bytes_out - position - HEADER_BYTES
            if fresh and (position < fresh_until or not ring or ring_left < _FRAGMENT_BYTES_MIN):
                queue, left = fresh, self._fresh_stop - self.bytes_out - position - HEADER_BYTES
            else:
                queue, left = ring, ring_left
            left = min(left, room - position - HEADER_BYTES)
            stream = queue[0]
            if queue is fresh and stream.unsent_bytes > FRESH_BYTES_MAX and left < stream.unsent_bytes:
                ring.append(fresh.pop(0))  # it has grown since, and must not use up the room for small messages
                continue
            quantum = QUANTUM_BYTES if len(ring) + len(fresh) > 1 else ALONE_BYTES
            size = min(stream.unsent_bytes, stream.send_window, quantum)
            if left < size:
                if left < _FRAGMENT_BYTES_MIN:
                    break
                size = left
            del queue[0]
            stream.is_scheduled = False
            start = position + HEADER_BYTES
            stream.take_into(out[start : start + size])
            HEADER.pack_into(out, position, VERSION, DATA, 0, stream.id, size)
            position = start + size
            self.frames_out += 1
            if stream.write_ended and not stream.unsent_bytes:
                # FIN in a frame of its own: js-libp2p takes the flags of a DATA frame before its body, and drops that.
                if room - position >= HEADER_BYTES:
                    HEADER.pack_into(out, position, VERSION, WINDOW_UPDATE, FIN, stream.id, 0)
                    position += HEADER_BYTES
                    self.frames_out += 1
                else:
                    control += encode_header(WINDOW_UPDATE, FIN, stream.id, 0)
                self._on_fin(stream)
            elif stream.unsent_bytes and stream.send_window:
                stream.is_scheduled = True
                ring.append(stream)
            stream.on_sent()
        self.bytes_out += position
        return position
