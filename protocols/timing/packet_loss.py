"""Says from a TCP connection's counts whether lost packets slow it down. Pure."""

from typing import Final

SAMPLE_SEGMENTS: Final = 150
LOSS_MIN: Final = 0.01
"""The share of retransmitted segments that makes a sample lossy."""
LOSSY_SAMPLES: Final = 2
"""Lossy samples in a row that make a path lossy; a short outage spoils only one."""
SEGMENTS_PER_S_MIN: Final = 20.0
"""Below this rate hardly anything waits behind a lost segment."""
SEGMENTS_PER_S_MAX: Final = 2_000.0
"""Above this rate, about 3 MB/s, a connection fills its link, and causes its losses itself."""


class LossMeter:
    """The losses of one connection.

    >>> meter = LossMeter()
    >>> for second in range(3):
    ...     meter.read(200 * second, 4 * second, now_s=second)
    >>> meter.is_lossy
    True
    """

    def __init__(self) -> None:
        self._start: tuple[int, int, float] | None = None
        self._lossy_samples = 0

    def read(self, segments: int, retransmitted: int, now_s: float) -> None:
        """Take the connection's counts since its start: the segments with data, and the retransmitted among them."""
        if self._start is not None:
            segments_before, retransmitted_before, began_s = self._start
            sent = segments - segments_before
            if sent < SAMPLE_SEGMENTS:
                return
            took_s = now_s - began_s
            is_slowed = SEGMENTS_PER_S_MIN * took_s <= sent <= SEGMENTS_PER_S_MAX * took_s
            has_losses = retransmitted - retransmitted_before >= LOSS_MIN * sent
            self._lossy_samples = self._lossy_samples + 1 if is_slowed and has_losses else 0
        self._start = segments, retransmitted, now_s

    @property
    def is_lossy(self) -> bool:
        """Whether the last samples were lossy."""
        return self._lossy_samples >= LOSSY_SAMPLES
