"""Decides how long a client may wait for room in the queues of gossip."""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Final

import trio

from dep2p.node.pubsub.backpressure import ROOM_DEADLINE

_BYTES_PER_S: Final = 12_500_000
_MESSAGES_PER_S: Final = 10_000
_BURST_S: Final = 1.0


class UplinkPatience:
    """A link of 100 Mbit/s paces a flood, and loses nothing. A slower one loses QoS 0 instead of delaying the site."""

    def __init__(self) -> None:
        self._left_s = _BURST_S

    @contextmanager
    def for_bodies(self, bodies: Sequence[bytes]) -> Generator[None]:
        """Limit the waits of the publishes in the block."""
        earned_s = sum(map(len, bodies)) / _BYTES_PER_S + len(bodies) / _MESSAGES_PER_S
        self._left_s, start_s = min(_BURST_S, self._left_s + earned_s), trio.current_time()
        token = ROOM_DEADLINE.set(start_s + self._left_s)
        try:
            yield
        finally:
            ROOM_DEADLINE.reset(token)
            self._left_s = max(0.0, self._left_s - (trio.current_time() - start_s))
