"""Limits the bytes in flight on a slow link, so that a small message does not queue behind bulk data. No I/O.

Once bytes are written, they wait in the kernel, in proxies and in the modem, where nothing can overtake them. Socket
options reach only the first of these buffers. So the sender puts yamux pings between its data: each pong says that
everything before the ping has arrived, and gives a sample of the path's rate and delay.

The limit is the rate times a target round trip: up to twice the base, plus `QUEUE_S`. It grows with any sample,
about as fast as TCP's slow start, and shrinks only after a streak of slow samples. The sender then pauses until its own
data has arrived, and measures the base again. So a delay that others cause, such as bulk data from the peer, raises the
target and does not starve this connection.
"""

import math
from typing import Final

from msgspec import Struct

QUEUE_S: Final = 0.05
FAST_BYTES_PER_S: Final = 8e6
"""From this rate on there is no limit."""
LIMIT_BYTES_MIN: Final = 6_144
FIRST_LIMIT_BYTES: Final = 65_536
_FIRST_BYTES_PER_S: Final = 2.5e6
"""The rate that a distant path is assumed to have at first: each round trip of growth is expensive there."""
_THIN_RTT_S: Final = 0.12
_THIN_FIRST_BYTES: Final = 8_192
"""A path with such a round trip may be a thin radio link, where that rate would queue minutes of data. It starts with
this limit, and its first pongs show how much of that rate it has."""
_EXTRA_S: Final = 0.3
"""On a long path, the target exceeds the base round trip only by this, or by half of the base."""
_GROWTH_MAX: Final = 4
_SLOW_FACTOR: Final = 1.5
"""A sample is slow when it takes this many target round trips."""
_STREAK_S: Final = 1.0
_BASE_AGE_S: Final = 5.0
_BASE_AGE_RTTS: Final = 50
"""An empty path is measured again after both have passed; that leaves it idle for a round trip."""
_MARKERS_PER_LIMIT: Final = 4
_PAST_MARK_BYTES: Final = 2_048
"""More than the smallest frame of a bulk stream, so that the stream reaches the mark."""
_MARKERS_MAX: Final = 32
_FAST_MARKER_BYTES: Final = 262_144
_FAST_MARKER_S: Final = 0.1
_FIRST_VALUE: Final = 0x8000_0000
"""Liveness pings count from 1."""


class _Marker(Struct, frozen=True, gc=False):
    """A ping, with the state of the connection when it was sent."""

    value: int
    sent_bytes: int
    sent_s: float
    arrived_bytes: int
    arrived_s: float
    is_probe: bool
    """Whether the path was empty."""


class SendPacer:
    """The limit of one connection. Positions are counts of all bytes that the connection has sent."""

    __slots__ = (
        "_arrived_bytes",
        "_arrived_s",
        "_base_at_s",
        "_base_s",
        "_is_draining",
        "_markers",
        "_streak_bytes_per_s",
        "_streak_end_s",
        "_train",
        "_value",
        "limit_bytes",
        "mark_bytes",
    )

    def __init__(self, sent_bytes: int, rtt_s: float, now: float) -> None:
        """``rtt_s``: the connection's round trip; 0.0 when it is not known yet."""
        self.limit_bytes: float = FIRST_LIMIT_BYTES
        self.mark_bytes: float = sent_bytes + self.limit_bytes / _MARKERS_PER_LIMIT
        """The position from which `next_marker` must be called."""
        self._arrived_bytes, self._arrived_s = sent_bytes, now
        self._base_s, self._base_at_s = math.inf, now
        self._markers: list[_Marker] = []
        self._train: _Marker | None = None
        """The first of the pings that were sent together."""
        self._value = 0
        self._is_draining = False
        self._streak_end_s = math.inf
        self._streak_bytes_per_s = 0.0
        if rtt_s:
            self.note_rtt(rtt_s)

    @property
    def stop_bytes(self) -> float:
        """The position at which the limit is reached."""
        return self._arrived_bytes + self.limit_bytes

    @property
    def bulk_bytes(self) -> float:
        """The position up to which bulk data may be sent before the next call of `next_marker`."""
        if self._is_draining:
            return 0
        return math.inf if self.limit_bytes == math.inf else self.mark_bytes + _PAST_MARK_BYTES

    @property
    def _target_s(self) -> float:
        return self._base_s + max(min(self._base_s, _EXTRA_S), self._base_s / 2) + QUEUE_S

    def next_marker(self, sent_bytes: int, now: float) -> int | None:
        """Return the value of a ping that must be sent next; None when none is needed."""
        is_probe = self._is_draining and not self._markers and self.mark_bytes < 0
        if self.limit_bytes == math.inf:
            self.mark_bytes = sent_bytes + _FAST_MARKER_BYTES
            if self._markers or now < self._arrived_s + _FAST_MARKER_S:
                return None
        else:
            self.mark_bytes = sent_bytes + self.limit_bytes / _MARKERS_PER_LIMIT
            if len(self._markers) >= _MARKERS_MAX:
                return None
            if not self._markers and now > self._arrived_s + self._target_s:
                self._arrived_s = now  # an idle time must not count into the rate
        if is_probe:
            self._is_draining = False
        self._value = self._value + 1 & 0xFFFFFFFF | _FIRST_VALUE
        self._markers.append(_Marker(self._value, sent_bytes, now, self._arrived_bytes, self._arrived_s, is_probe))
        return self._value

    def note_rtt(self, rtt_s: float) -> None:
        """Take the round trip of a liveness ping."""
        if self._base_s == math.inf and rtt_s >= _THIN_RTT_S:
            self.limit_bytes = _THIN_FIRST_BYTES
            self.mark_bytes = min(self.mark_bytes, self._arrived_bytes + self.limit_bytes / _MARKERS_PER_LIMIT)
        elif self._base_s == math.inf:
            self.limit_bytes = max(self.limit_bytes, _FIRST_BYTES_PER_S * rtt_s)
        self._base_s = min(self._base_s, rtt_s)

    def on_pong(self, value: int, now: float) -> bool:
        """Take a pong; False when it answers none of these pings."""
        index = next((index for index, each in enumerate(self._markers) if each.value == value), None)
        if index is None:
            return False
        marker = self._markers[index]
        del self._markers[: index + 1]
        self._arrived_bytes, self._arrived_s = marker.sent_bytes, now
        was_draining, rtt_s = self._is_draining, now - marker.sent_s
        self._base_s = min(self._base_s, rtt_s)
        if marker.is_probe:
            self._base_s, self._base_at_s = rtt_s, now
            self.limit_bytes = max(self.limit_bytes, self._streak_bytes_per_s * self._target_s)
            self._streak_bytes_per_s = 0.0
        elif not was_draining:
            self._take_sample(marker, rtt_s, now)
            self._take_spacing(marker, now)
        if was_draining and not self._markers:
            self.mark_bytes = -1  # the path is empty: the next ping is the probe
        elif not self._is_draining:  # a limit that has shrunk must not stop the sender before its next ping
            last_bytes = self._markers[-1].sent_bytes if self._markers else marker.sent_bytes
            self.mark_bytes = min(self.mark_bytes, last_bytes + self.limit_bytes / _MARKERS_PER_LIMIT)
        return True

    def _take_spacing(self, marker: _Marker, now: float) -> None:
        """Grow by the least rate that explains how soon a burst has arrived. The slack bounds each step to eight."""
        slack_s = self._base_s / 8
        if self._train is None or marker.sent_s - self._train.sent_s > 2 * slack_s:
            self._train = marker
        elif self._base_s >= _THIN_RTT_S:
            took_s = now - self._train.sent_s - self._base_s + slack_s
            bytes_per_s = min(_FIRST_BYTES_PER_S, (marker.sent_bytes - self._train.sent_bytes) / took_s)
            self.limit_bytes = max(self.limit_bytes, bytes_per_s * self._base_s)

    def _take_sample(self, marker: _Marker, rtt_s: float, now: float) -> None:
        size_bytes, interval_s = marker.sent_bytes - marker.arrived_bytes, max(now - marker.arrived_s, 1e-6)
        bytes_per_s = size_bytes / interval_s
        is_fast = bytes_per_s >= FAST_BYTES_PER_S and size_bytes >= 2 * FIRST_LIMIT_BYTES
        wanted_bytes = math.inf if is_fast else min(bytes_per_s * self._target_s, _GROWTH_MAX * size_bytes)
        self.limit_bytes = max(self.limit_bytes, wanted_bytes)
        if is_fast or rtt_s <= _SLOW_FACTOR * self._target_s:
            self._streak_end_s = math.inf
        elif self._streak_end_s == math.inf:
            self._streak_end_s, self._streak_bytes_per_s = now + max(_STREAK_S, 2 * self._target_s), bytes_per_s
        else:
            self._streak_bytes_per_s = max(self._streak_bytes_per_s, bytes_per_s)
            if now >= self._streak_end_s:
                self._streak_end_s = math.inf
                self.limit_bytes = max(LIMIT_BYTES_MIN, self._streak_bytes_per_s * self._target_s)
                self._drain()
        is_base_old = now >= self._base_at_s + max(_BASE_AGE_S, _BASE_AGE_RTTS * self._base_s)
        if is_base_old and self.limit_bytes < math.inf and rtt_s > self._base_s + QUEUE_S:
            self._drain()

    def _drain(self) -> None:
        self._is_draining = True
        self.mark_bytes = 0  # a ping behind all that was sent
