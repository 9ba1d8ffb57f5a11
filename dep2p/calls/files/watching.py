"""Watches the stream of a sender, for a stall and for a better path."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import anyio

from dep2p.calls.files.transfer import END_S, HASH_BYTES_PER_S_MIN, TransferStream
from dep2p.control.replies import StreamFlow
from dep2p.errors import Dep2pError, StreamClosedError

LOOK_S: Final = 1.0
_RECOVERY_S: Final = 15.0
"""Added to the timeout of a stall, which it at most doubles. After an outage TCP can stay silent for as long again,
unless the node's pings have ended the connection by then."""
_PATH_LOOK_S: Final = 3.0
_MOVE_S: Final = 10.0
"""A transfer that has less time left stays on its relay."""

AnnounceMove = Callable[[], Awaitable[bool]]
"""Tells the receiver, on a new stream, that this one will end, and returns whether it has."""


def stall_limit_s(timeout_s: float) -> float:
    """Return how long a stream may stand still."""
    return timeout_s + min(timeout_s, _RECOVERY_S)


async def flow_of(stream: TransferStream) -> StreamFlow | None:
    """Ask the node about a stream. If the stream has ended, its reader learns why."""
    with anyio.move_on_after(END_S), suppress(Dep2pError):
        return await stream.flow()
    return None


class StreamMotion:
    """Tells for how long a stream has stood still. ``on_move`` is called whenever it has moved."""

    def __init__(self, stream: TransferStream, timeout_s: float, on_move: Callable[[], None]) -> None:
        self._stream = stream
        self._pause_s = min(LOOK_S, timeout_s / 2)
        self._on_move = on_move
        self._sent_bytes, self._progress, self._moved_at_s = stream.sent_bytes, 0, anyio.current_time()

    def note_move(self) -> None:
        """Note that something has moved just now."""
        self._moved_at_s = anyio.current_time()
        self._on_move()

    async def look(self) -> float:
        """Wait a moment, and return the seconds since the last move."""
        await anyio.sleep(self._pause_s)
        has_moved = self._stream.sent_bytes != self._sent_bytes
        self._sent_bytes = self._stream.sent_bytes
        # A daemon takes data in large pieces, and holds the last of them, so on a slow link it knows better.
        if not has_moved and (flow := await flow_of(self._stream)) is not None:
            has_moved, self._progress = flow.progress != self._progress, flow.progress
        if has_moved:
            self.note_move()
        return anyio.current_time() - self._moved_at_s


async def watch_path(
    stream: TransferStream, left_and_held: Callable[[], tuple[int, int]], announce_move: AnnounceMove
) -> None:
    """End the attempt when a direct path has come, if the next attempt gains more than its hashing costs.

    ``left_and_held`` returns the bytes that are still to be sent, and those that a new attempt would hash again.
    """
    while True:
        before_bytes = stream.sent_bytes
        await anyio.sleep(_PATH_LOOK_S)
        left_bytes, held_bytes = left_and_held()
        bytes_per_s = max(1, stream.sent_bytes - before_bytes) / _PATH_LOOK_S
        if left_bytes / bytes_per_s < _MOVE_S + held_bytes / HASH_BYTES_PER_S_MIN:
            continue
        flow = await flow_of(stream)
        if flow is not None and flow.has_better_path and await announce_move():
            raise StreamClosedError("the transfer left the relay, and could not continue on the direct path")
