"""Compresses the bodies that a store keeps, as their queue's option ``compression`` says.

Stores count and return bodies as they were published. A compressed body names its method by its first bytes.
"""

import zlib
from collections.abc import Iterator
from functools import cached_property
from typing import Final, NamedTuple

import zstandard

from dep2p.protocols.queues.records import MessageRow, StoreBatch

_LEAST_BYTES: Final = 128
"""Smaller bodies rarely shrink."""
_ZSTD: Final = b"\x28\xb5\x2f\xfd"


class PackedRow(NamedTuple):
    """A message as a store keeps it."""

    partition: int
    seq: int
    meta: bytes
    body: bytes
    size: int | None
    """The size of the published body, if ``body`` is compressed."""

    @property
    def published_bytes(self) -> int:
        """The size of the published body."""
        return self.size or len(self.body)


class BodyCodec:
    """Compresses and restores bodies, for one thread at a time, and counts what it saves."""

    def __init__(self) -> None:
        self.compressed: int = 0
        self.from_bytes: int = 0
        self.to_bytes: int = 0

    @cached_property
    def _compressor(self) -> zstandard.ZstdCompressor:
        return zstandard.ZstdCompressor(level=1)

    @cached_property
    def _decompressor(self) -> zstandard.ZstdDecompressor:
        return zstandard.ZstdDecompressor()

    def compress(self, body: bytes, method: str | None) -> bytes | None:
        """Return the compressed body; None if the method is none, or saves nothing."""
        if method not in ("zstd", "zlib") or len(body) < _LEAST_BYTES:
            return None
        smaller = self._compressor.compress(body) if method == "zstd" else zlib.compress(body)
        if len(smaller) >= len(body):
            return None
        self.compressed += 1
        self.from_bytes += len(body)
        self.to_bytes += len(smaller)
        return smaller

    def restore(self, data: bytes, size_max: int) -> bytes | None:
        """Return the published body; None if ``data`` is damaged."""
        try:
            if data.startswith(_ZSTD):
                is_sound = zstandard.frame_content_size(data) <= size_max
                return self._decompressor.decompress(data, max_output_size=size_max) if is_sound else None
            inflater = zlib.decompressobj()
            body = inflater.decompress(data, size_max + 1)
        except zstandard.ZstdError, zlib.error:
            return None
        return body if inflater.eof else None

    def pack(self, batch: StoreBatch) -> Iterator[PackedRow]:
        """Yield the new messages of a batch."""
        methods = batch.compression
        for row in batch.appends:
            if methods and (smaller := self.compress(row.body, methods.get(row.partition))):
                yield PackedRow(row.partition, row.seq, row.meta, smaller, len(row.body))
            else:
                yield PackedRow(row.partition, row.seq, row.meta, row.body, None)

    def unpack(self, partition: int, seq: int, meta: bytes, body: bytes, size: int | None) -> MessageRow:
        """Return the message of a `PackedRow`; a damaged one has empty meta, as `QueueStore.scan` says."""
        whole = body if size is None else self.restore(body, size)
        return MessageRow(partition, seq, b"", b"") if whole is None else MessageRow(partition, seq, meta, whole)
