"""Cuts a file on disk into blocks, and puts a new one together from held blocks and from data that arrives.

Each function may block on the disk, and its generator yields None where it may pause. None of them knows a transfer.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from dep2p.base.system.files import read_at
from dep2p.calls.files.storing import HASH_CHUNK_BYTES, Declined
from dep2p.protocols.messaging.file_blocks import BLOCKS_MAX, BlockPlan, BlockRun, block_length, cut
from dep2p.protocols.messaging.file_transfer import FileVerdictCode


def _pieces_of(descriptor: int) -> Iterator[bytes]:
    offset = 0
    while piece := read_at(descriptor, HASH_CHUNK_BYTES, offset):
        offset += len(piece)
        yield piece


def find_blocks(descriptor: int, block_bytes: int, held: dict[bytes, int]) -> Iterator[None]:
    """Add the offset of each block of an open file to ``held``. Raises ``OSError``."""
    offset = 0
    for names in cut(_pieces_of(descriptor), block_bytes):
        for name in names:
            held.setdefault(name, offset)
            offset += block_length(name)
        if len(held) >= BLOCKS_MAX:
            return
        yield


class BlockAssembly:
    """Follows a plan from front to back, so whatever it has written is a beginning of the new file, and can resume.

    ``read_held`` takes a size and an offset. The caller verifies the result, since held bytes may have changed.
    """

    def __init__(
        self, plan: BlockPlan, read_held: Callable[[int, int], bytes], write: Callable[[Sequence[bytes]], None]
    ) -> None:
        self._runs = deque(plan.runs)
        self._read_held, self._write = read_held, write

    def feed(self, arrived: Sequence[bytes]) -> Iterator[None]:
        """Write the next bytes of the gaps, and the held runs around them. Raises `Declined` and ``OSError``."""
        yield from self._copy_held()
        for data in arrived:
            at = 0
            while at < len(data):
                piece = data[at : at + self._runs[0].size_bytes]
                self._append(piece)
                at += len(piece)
                yield from self._copy_held()

    def _copy_held(self) -> Iterator[None]:
        while self._runs and (held_at := self._runs[0].held_at) is not None:
            if not (piece := self._read_held(min(self._runs[0].size_bytes, HASH_CHUNK_BYTES), held_at)):
                raise Declined(FileVerdictCode.CHECKSUM, "the receiver's earlier version has changed meanwhile")
            self._append(piece)
            yield

    def _append(self, piece: bytes) -> None:
        self._write([piece])
        held_at, size_bytes = self._runs.popleft()
        if size_bytes > len(piece):
            self._runs.appendleft(BlockRun(None if held_at is None else held_at + len(piece), size_bytes - len(piece)))
