"""The compression of a connection: raw deflate (RFC 1951), or snappy in its framing format.

A decoder gives at most `PIECE_BYTES` at a time, however far its input expands.
"""

import zlib
from typing import Final, Protocol

lazy import cramjam

from dep2p.protocols.nsq.errors import NsqError

PIECE_BYTES: Final = 65_536
_SNAPPY_START: Final = b"\xff\x06\x00\x00sNaPpY"
_CHUNK_HEAD_BYTES: Final = 4
_CHUNK_BYTES_MAX: Final = 76_494
"""Bytes of a snappy chunk: its checksum, and 64 KiB that did not compress (google/snappy, framing_format.txt)."""


class StreamCompression(Protocol):
    """Both directions of one connection."""

    def compress(self, data: bytes) -> bytes:
        """Return bytes from which the other side can read all of ``data`` at once."""
        ...

    def feed(self, data: bytes) -> None:
        """Take bytes of the other side, when `read` has returned nothing."""
        ...

    def read(self) -> bytes:
        """Return the next plain bytes; nothing when more must be fed. Raises NsqError."""
        ...


class DeflateCompression:
    """See `StreamCompression`."""

    def __init__(self, level: int) -> None:
        self._out = zlib.compressobj(level, zlib.DEFLATED, -zlib.MAX_WBITS)
        self._in = zlib.decompressobj(-zlib.MAX_WBITS)
        self._waiting = b""

    def compress(self, data: bytes) -> bytes:
        """See `StreamCompression`."""
        return self._out.compress(data) + self._out.flush(zlib.Z_SYNC_FLUSH)

    def feed(self, data: bytes) -> None:
        """See `StreamCompression`."""
        self._waiting += data

    def read(self) -> bytes:
        """See `StreamCompression`."""
        if self._in.eof and self._waiting:  # zlib would keep all of it
            raise NsqError("E_INVALID", "the deflate stream has trailing bytes")
        try:
            plain = self._in.decompress(self._waiting, PIECE_BYTES)
        except zlib.error as error:
            raise NsqError("E_INVALID", f"the deflate stream is damaged: {error}") from None
        self._waiting = self._in.unconsumed_tail
        return plain


class SnappyCompression:
    """See `StreamCompression`. The library reads whole streams only, so each chunk goes to it as a stream."""

    def __init__(self) -> None:
        self._waiting = bytearray()
        self._has_started = False

    def compress(self, data: bytes) -> bytes:
        """See `StreamCompression`."""
        framed = bytes(cramjam.snappy.compress(data))
        if self._has_started:
            return framed.removeprefix(_SNAPPY_START)
        self._has_started = bool(framed)
        return framed

    def feed(self, data: bytes) -> None:
        """See `StreamCompression`."""
        self._waiting += data

    def read(self) -> bytes:
        """See `StreamCompression`."""
        waiting = self._waiting
        while len(waiting) >= _CHUNK_HEAD_BYTES:
            size = int.from_bytes(waiting[1:_CHUNK_HEAD_BYTES], "little")
            if size > _CHUNK_BYTES_MAX:
                raise NsqError("E_INVALID", f"a snappy chunk has {size} bytes (limit {_CHUNK_BYTES_MAX})")
            end = _CHUNK_HEAD_BYTES + size
            if len(waiting) < end:
                break
            chunk = bytes(waiting[:end])
            del waiting[:end]
            if chunk[0] >= 0x80:  # padding, the start of the stream, and other chunks without data
                continue
            try:
                plain = bytes(cramjam.snappy.decompress(_SNAPPY_START + chunk))
            except cramjam.DecompressionError as error:
                raise NsqError("E_INVALID", f"the snappy stream is damaged: {error}") from None
            if plain:
                return plain
        return b""
