"""What `test_handshake_splits.py` shares with other tests."""

import trio
import trio.testing
from libp2p.io.abc import ReadWriteCloser

JOINED = 1_000_000


class Wire(ReadWriteCloser):
    """One end of a connection in memory. The first ``split`` bytes arrive alone, or all that can arrive at once."""

    def __init__(self, split: int) -> None:
        self.split = split
        self.arrived = bytearray()
        self._taken = 0
        self._ended = False
        self._changed = trio.Event()
        self.other: Wire = self

    async def read(self, n: int | None = None) -> bytes:
        while not self.arrived and not self._ended:
            await self._changed.wait()
        await trio.testing.wait_all_tasks_blocked()
        size = len(self.arrived) if n is None or n < 0 else min(n, len(self.arrived))
        if self.split == 1:
            size = min(1, size)
        elif self._taken < self.split:
            size = min(size, self.split - self._taken)
        data = bytes(self.arrived[:size])
        del self.arrived[:size]
        self._taken += size
        return data

    async def write(self, data: bytes) -> None:
        self.other.arrived += data
        self.other.notify()
        await trio.lowlevel.checkpoint()

    def notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def close(self) -> None:
        self.other._ended = True
        self.other.notify()

    def get_remote_address(self) -> tuple[str, int] | None:
        return None


def wire_pair(split: int) -> tuple[Wire, Wire]:
    one, other = Wire(split), Wire(split)
    one.other, other.other = other, one
    return one, other
