"""The ids that publishers gave to their messages, remembered for a time. Pure.

The ids of one commit are one definition, in that commit: a message is never stored without its id. Reasons:
docs/design/queues.md.
"""

import hashlib
import struct
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from dep2p.errors import QueueFullError
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.names import ALREADY
from dep2p.protocols.queues.options import OptionsInForce
from dep2p.protocols.queues.records import Run

_DIGEST_BYTES: Final = 16
_ENTRY: Final = struct.Struct(">16sQ")
"""The digest of an id, and its message: the number, above the index of the partition in its queue."""
_INDEX_BITS: Final = 16
_ID_BYTES: Final = 160
"""About the memory of one id."""
_AHEAD_US: Final = 1_000_000
"""A chunk that is further in the future was dated by a clock that was ahead."""


class WindowQueue(Protocol):
    """The queue, as its window uses it."""

    options: OptionsInForce
    partition_ids: tuple[int, ...]
    counts: Counter[str]


class IdChunk(NamedTuple):
    """Ids that were published together."""

    published_us: int
    entries: bytes


class DedupWindow:
    """The remembered ids of one queue."""

    def __init__(self, queue: WindowQueue, store: Callable[[str, bytes | None], None] | None) -> None:
        """``store`` removes a definition with the next batch; None for an ephemeral queue."""
        self._queue = queue
        self._store = store
        self._chunks: deque[IdChunk] = deque()
        self._restored: list[IdChunk] = []
        """Chunks of an earlier run. They are read at the queue's first use, so that they do not slow the start."""
        self._ahead: deque[tuple[int, IdChunk]] = deque()
        """Chunks that are dated in the future, and since when that is known: their window counts from then."""
        self._known: dict[bytes, int] = {}
        self._pending: dict[bytes, None] = {}

    def __bool__(self) -> bool:
        return bool(self._chunks or self._restored or self._ahead)

    @property
    def size_bytes(self) -> int:
        """About its memory."""
        return len(self._known) * _ID_BYTES

    def restore(self, published_us: int, raw: bytes) -> None:
        """Restore a chunk from the store. Raises ``ValueError``."""
        if len(raw) % _ENTRY.size:
            raise ValueError("an id is truncated")
        self._restored.append(IdChunk(published_us, raw))

    def key(self, chunk: IdChunk) -> str:
        """Return the key of a chunk's definition in the store."""
        return f"once/{self._queue.partition_ids[0]}/{chunk.published_us}"

    def keys(self) -> list[str]:
        """Return the keys of all its definitions."""
        return [self.key(chunk) for chunk in (*self._restored, *self._chunks, *(each for _, each in self._ahead))]

    def expire(self, wall_us: int) -> None:
        """Forget the ids that are too old, or too many."""
        restored, self._restored = self._restored, []
        for chunk in sorted(restored):
            self.committed(chunk)
        while self._chunks and self._chunks[-1].published_us > wall_us + _AHEAD_US:
            self._ahead.append((wall_us, self._chunks.pop()))
        while self._ahead:
            seen_us, chunk = self._ahead[0]
            # When the clock has reached the chunk's time, it may have been behind before.
            if not self._forget(chunk, wall_us - (seen_us if chunk.published_us > wall_us else chunk.published_us)):
                break
            self._ahead.popleft()
        while self._chunks and self._forget(self._chunks[0], wall_us - self._chunks[0].published_us):
            self._chunks.popleft()

    def _forget(self, chunk: IdChunk, age_us: int) -> bool:
        """Forget the ids of a chunk if it is too old, or there are too many; return whether it did."""
        options, known = self._queue.options, self._known
        if age_us < options.dedup_window_s * 1e6:
            if len(known) <= options.dedup_items_max:
                return False
            if not options.capture:  # its window is meant to end by count
                self._queue.counts["dedup_ids_forgotten_early"] += len(chunk.entries) // _ENTRY.size
        for digest, place in _ENTRY.iter_unpack(chunk.entries):
            if known.get(digest) == place:
                del known[digest]
        if self._store is not None:
            self._store(self.key(chunk), None)
        return True

    def new_of(self, messages: Sequence[NewMessage], wall_us: int) -> list[NewMessage]:
        """Return the messages that are no repeats.

        Raises QueueFullError, for which publishers wait, while the first message of an id is not durable: it may fail.
        """
        self.expire(wall_us)
        new: list[NewMessage] = []
        seen: dict[bytes, None] = {}
        for message in messages:
            if message.dedup_id:
                digest = _digest(message.dedup_id)
                if digest in self._pending:
                    raise QueueFullError(f"the id {message.dedup_id[:80]!r} is being written just now: try again")
                if digest in self._known or digest in seen:
                    continue
                seen[digest] = None
            new.append(message)
        return new

    def take(
        self, messages: Sequence[NewMessage], points: Sequence[tuple[int, int]], wall_us: int
    ) -> tuple[list[Run], IdChunk]:
        """Hold the ids of a publish, whose `new_of` have these points. Returns all answers, and the new ids."""
        partitions, left = self._queue.partition_ids, iter(points)
        answers: list[Run] = []
        new: dict[bytes, int] = {}
        for message in messages:
            digest = _digest(message.dedup_id) if message.dedup_id else b""
            place = self._known.get(digest) or new.get(digest)
            if place:
                seq, index = divmod(place, 1 << _INDEX_BITS)
                answers.append(Run(partitions[index], seq | ALREADY, 1))
                self._queue.counts["deduplicated"] += 1
                continue
            partition, seq = next(left)
            answers.append(Run(partition, seq, 1))
            if digest:
                new[digest] = seq << _INDEX_BITS | partitions.index(partition)
                self._pending[digest] = None
        return answers, IdChunk(wall_us, b"".join([_ENTRY.pack(*each) for each in new.items()]))

    def joined(self, chunks: Sequence[IdChunk]) -> IdChunk:
        """Return the ids of one batch as one chunk, with a key that no stored chunk has."""
        published_us = max(chunks[-1].published_us, self._chunks[-1].published_us + 1 if self._chunks else 0)
        return IdChunk(published_us, b"".join([chunk.entries for chunk in chunks]))

    def committed(self, chunk: IdChunk) -> None:
        """Remember ids whose messages are durable."""
        self.release(chunk)
        self._known.update(_ENTRY.iter_unpack(chunk.entries))
        self._chunks.append(chunk)

    def release(self, chunk: IdChunk) -> None:
        """Stop holding ids: their commit has ended."""
        for digest, _place in _ENTRY.iter_unpack(chunk.entries):
            self._pending.pop(digest, None)


def _digest(dedup_id: str) -> bytes:
    return hashlib.blake2b(dedup_id.encode("utf-8", "surrogatepass"), digest_size=_DIGEST_BYTES).digest()
