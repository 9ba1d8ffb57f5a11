"""A block: some thousand messages with numbers in a row, compressed column by column. Pure. See docs/spec/blocks.md.

Invariant: a block gives back each meta and body byte for byte. It holds for any bytes, because a meta is only cut into
pieces, which a reader joins again. The layout of a captured message merely says where cuts compress well.

The parts are in the order of their use, and each has a checksum, so a reader may take only the first ones.
"""

import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple

import zstandard
from msgspec import DecodeError, msgpack

from dep2p.base.encoding.cbor import encode_text
from dep2p.base.encoding.planes import from_planes, to_planes
from dep2p.errors import ProtocolError
from dep2p.protocols.queues.attributes import CAPTURED_HEADER, ENVELOPE_FRONT, HEADERS_FIRST
from dep2p.protocols.queues.message import FIXED_BYTES, TIMES_BYTES
from dep2p.protocols.queues.records import MessageRow

BLOCK_ITEMS: Final = 4_096
BLOCK_MARK: Final = b"d2pB\x01"
"""The first bytes of a block. The last one is the version."""


class BlockPart(IntEnum):
    """The parts of a block, in their order."""

    TOPICS = 0
    LABEL_INDEXES = 1
    BODY_SIZES = 2
    LABELS = 3
    TIMES = 4
    BODIES = 5
    HEADERS = 6
    SIGNATURES = 7


_START: Final = struct.Struct(">5sQH")
_ENTRY: Final = struct.Struct(">BII")
"""The method, the stored size and the CRC-32 of a part."""
_FIRST_TIME: Final = struct.Struct(f">Q{TIMES_BYTES - 8}x")
_AUTHOR_BYTES: Final = 38
_SUM_BYTES: Final = 4
HEAD_BYTES: Final = _START.size + len(BlockPart) * _ENTRY.size + _SUM_BYTES
_METHODS: Final = ("none", "zstd", "zlib")
_PART_BYTES_MAX: Final = 1 << 24
_ENVELOPE_KEY: Final = encode_text(CAPTURED_HEADER)
_ENVELOPE: Final = re.compile(re.escape(_ENVELOPE_KEY) + rb"(?:\x58(.)|\x59(..))", re.DOTALL)


class Label(NamedTuple):
    """The pieces of a meta that an author's messages on one topic share."""

    before: bytes
    """All between the times and the seqno. If the meta has no envelope: all behind the times, and the rest is empty."""
    topic: bytes = b""
    sizes: bytes = b""
    after: bytes = b""
    """All behind the envelope."""

    def blank_meta(self) -> bytes:
        """Return a meta with this label, whose other pieces are zeros."""
        start, found = bytes(TIMES_BYTES) + self.before, _ENVELOPE.search(self.before)
        if found is None or not self.sizes:
            return start
        return start.ljust(TIMES_BYTES + found.end() + int.from_bytes(found[1] or found[2]), b"\0") + self.after


def encode_block(rows: Sequence[MessageRow], method: str = "zstd") -> bytes:
    """Return the block of messages whose metas have their times. ``method`` compresses the bodies."""
    assert len(rows) == rows[-1].seq - rows[0].seq + 1 <= BLOCK_ITEMS
    labels: list[Label] = []
    headers: list[bytes] = []
    signatures: list[bytes] = []
    for row in rows:
        assert len(row.meta) >= TIMES_BYTES
        labels.append(_cut(row.meta, headers, signatures))
    distinct = {label: index for index, label in enumerate(sorted(dict.fromkeys(labels)))}
    befores, topics, sizes, afters = zip(*distinct, strict=True)
    parts = {
        BlockPart.TOPICS: msgpack.encode(topics),
        BlockPart.LABEL_INDEXES: _planes_of("H", [distinct[each] for each in labels]),
        BlockPart.BODY_SIZES: _planes_of("I", [len(row.body) for row in rows]),
        BlockPart.LABELS: msgpack.encode((befores, sizes, afters)),
        BlockPart.TIMES: to_planes(b"".join([row.meta[:TIMES_BYTES] for row in rows]), TIMES_BYTES),
        BlockPart.BODIES: b"".join([row.body for row in rows]),
        BlockPart.HEADERS: msgpack.encode(headers),
        BlockPart.SIGNATURES: msgpack.encode(signatures),
    }
    head = _START.pack(BLOCK_MARK, rows[0].seq, len(rows))
    stored: list[bytes] = []
    for part, raw in parts.items():
        its_method = method if part is BlockPart.BODIES else "zstd"
        stored.append(_compressed(raw, its_method))
        head += _ENTRY.pack(_METHODS.index(its_method), len(stored[-1]), zlib.crc32(stored[-1]))
    return b"".join([head, zlib.crc32(head).to_bytes(_SUM_BYTES), *stored])


def _cut(meta: bytes, headers: list[bytes], signatures: list[bytes]) -> Label:
    """Return the label of a meta. Append seqno and headers to one list, and signature and proof to the other."""
    found = _ENVELOPE.search(meta, TIMES_BYTES)
    # A second key may be the text of a header, and a wrong guess would hide the message from a search for its topic.
    if found is not None and found.end() + ENVELOPE_FRONT.size <= len(meta) and meta.count(_ENVELOPE_KEY) == 1:
        author, seqno, signature, proof_size, topic_size = ENVELOPE_FRONT.unpack_from(meta, found.end())
        seqno_at, proof_at = found.end() + len(author), found.end() + ENVELOPE_FRONT.size
        topic_at = proof_at + proof_size
        headers_at, end = topic_at + topic_size, found.end() + int.from_bytes(found[1] or found[2])
        if headers_at <= end <= len(meta):
            headers += (seqno, meta[headers_at:end])
            signatures += (signature, meta[proof_at:topic_at])
            sizes = meta[seqno_at + len(seqno) + len(signature) : proof_at]
            return Label(meta[TIMES_BYTES:seqno_at], meta[topic_at:headers_at], sizes, meta[end:])
    headers += (b"", b"")
    signatures += (b"", b"")
    return Label(meta[TIMES_BYTES:])


def _planes_of(code: str, numbers: list[int]) -> bytes:
    return to_planes(struct.pack(f">{len(numbers)}{code}", *numbers), struct.calcsize(f">{code}"))


def _compressed(raw: bytes, method: str) -> bytes:
    assert len(raw) <= _PART_BYTES_MAX
    if method == "zstd":
        return zstandard.compress(raw)
    return zlib.compress(raw) if method == "zlib" else raw


def _restored(stored: bytes, method: str) -> bytes:
    if method == "zstd":
        _require(0 <= zstandard.frame_content_size(stored) <= _PART_BYTES_MAX)
        return zstandard.decompress(stored)
    return zlib.decompressobj().decompress(stored, _PART_BYTES_MAX) if method == "zlib" else stored


def _require(is_sound: bool) -> None:
    if not is_sound:
        raise ProtocolError("a block of messages is damaged")


class MessageBlock:
    """A block, or its first parts. Each is decoded at its first use. Everything raises ProtocolError for damage."""

    def __init__(self, data: bytes) -> None:
        self.data: bytes = data
        head, total = data[: HEAD_BYTES - _SUM_BYTES], data[HEAD_BYTES - _SUM_BYTES : HEAD_BYTES]
        _require(data.startswith(BLOCK_MARK) and zlib.crc32(head).to_bytes(_SUM_BYTES) == total)
        _mark, first, items = _START.unpack_from(head)
        _require(0 < items <= BLOCK_ITEMS)
        self.seqs: range = range(first, first + items)
        self._entries: list[tuple[int, int, int]] = list(_ENTRY.iter_unpack(head[_START.size :]))
        self._starts = list(accumulate([size for _, size, _ in self._entries], initial=HEAD_BYTES))

    def end_of(self, part: BlockPart) -> int:
        """Return how many bytes of the block it takes to read up to a part."""
        return self._starts[part + 1]

    def check(self, last: BlockPart = BlockPart.SIGNATURES) -> None:
        """Compare the checksums up to a part. Call it before the parts are used."""
        for part, (_, _, total) in enumerate(self._entries[: last + 1]):
            _require(zlib.crc32(memoryview(self.data)[self._starts[part] : self._starts[part + 1]]) == total)

    def _part[T](self, part: BlockPart, decode: Callable[[bytes], T]) -> T:
        try:
            return decode(
                _restored(self.data[self._starts[part] : self.end_of(part)], _METHODS[self._entries[part][0]])
            )
        except (zstandard.ZstdError, zlib.error, DecodeError, struct.error, ValueError, IndexError) as error:
            raise ProtocolError(f"a block of messages is malformed: {error}") from None

    def _numbers(self, part: BlockPart, code: str) -> tuple[int, ...]:
        width = struct.calcsize(f">{code}")
        return self._part(part, lambda raw: struct.unpack(f">{len(self.seqs)}{code}", from_planes(raw, width)))

    def _pieces(self, part: BlockPart) -> list[bytes]:
        return self._part(part, lambda raw: msgpack.decode(raw, type=list[bytes]))

    @cached_property
    def topics(self) -> list[bytes]:
        """The topic of each label; empty where it is not known."""
        return self._pieces(BlockPart.TOPICS)

    @cached_property
    def labels(self) -> list[Label]:
        """The distinct labels."""

        def decode(raw: bytes) -> list[Label]:
            befores, sizes, afters = msgpack.decode(raw, type=list[list[bytes]])
            return list(map(Label._make, zip(befores, self.topics, sizes, afters, strict=True)))

        return self._part(BlockPart.LABELS, decode)

    @cached_property
    def label_indexes(self) -> tuple[int, ...]:
        """The label of each message."""
        indexes = self._numbers(BlockPart.LABEL_INDEXES, "H")
        _require(max(indexes) < len(self.topics))
        return indexes

    @cached_property
    def body_bounds(self) -> list[int]:
        """0, and then the end of each body in `bodies`."""
        return list(accumulate(self._numbers(BlockPart.BODY_SIZES, "I"), initial=0))

    @cached_property
    def bodies(self) -> bytes:
        """All bodies, joined."""
        bodies = self._part(BlockPart.BODIES, bytes)
        _require(len(bodies) == self.body_bounds[-1])
        return bodies

    @cached_property
    def times(self) -> bytes:
        """The first `TIMES_BYTES` of all metas, joined."""
        times = self._part(BlockPart.TIMES, lambda raw: from_planes(raw, TIMES_BYTES))
        _require(len(times) == len(self.seqs) * TIMES_BYTES)
        return times

    @cached_property
    def signed_headers(self) -> list[bytes]:
        """The encoded headers in the envelope of each message; empty where the block has found no envelope."""
        seqnos_and_headers = self._pieces(BlockPart.HEADERS)
        _require(len(seqnos_and_headers) == 2 * len(self.seqs))
        return seqnos_and_headers[1::2]

    @cached_property
    def seqnos(self) -> list[bytes]:
        """The seqno in the envelope of each message; empty where the block has found no envelope."""
        seqnos_and_headers = self._pieces(BlockPart.HEADERS)
        _require(len(seqnos_and_headers) == 2 * len(self.seqs))
        return seqnos_and_headers[::2]

    @cached_property
    def _signed(self) -> tuple[list[bytes], list[bytes]]:
        headers, signatures = self._pieces(BlockPart.HEADERS), self._pieces(BlockPart.SIGNATURES)
        _require(len(headers) == len(signatures) == 2 * len(self.seqs))
        return headers, signatures

    def published_us(self) -> list[int]:
        """Return the time of each message."""
        return [each for (each,) in _FIRST_TIME.iter_unpack(self.times)]

    def seqnos_by_author(self) -> dict[bytes, list[int]] | None:
        """Return who has signed which messages; None unless the node itself has captured them all."""
        found: dict[bytes, list[int]] = {}
        of_labels: list[list[int]] = []
        for label in self.labels:
            if not (label.sizes and label.before.startswith(HEADERS_FIRST, FIXED_BYTES - TIMES_BYTES)):
                return None
            of_labels.append(found.setdefault(label.before[-_AUTHOR_BYTES:], []))
        seqnos = map(int.from_bytes, self.seqnos)
        for index, seqno in zip(self.label_indexes, seqnos, strict=True):
            of_labels[index].append(seqno)
        return found

    def find(self, is_wanted: Callable[[bytes], object]) -> list[int]:
        """Return the numbers of the messages whose topics pass a test, or are not known."""
        wanted = [not topic or is_wanted(topic) for topic in self.topics]
        if not any(wanted):
            return []
        return [seq for seq, index in zip(self.seqs, self.label_indexes, strict=True) if wanted[index]]

    def rows(self, partition: int, seqs: Iterable[int]) -> Iterator[MessageRow]:
        """Return the messages with some of its numbers. The call raises, and never the iteration."""
        labels, indexes, times, bodies, bounds = (
            self.labels,
            self.label_indexes,
            self.times,
            self.bodies,
            self.body_bounds,
        )
        (headers, signatures), first = self._signed, self.seqs.start

        def row(seq: int) -> MessageRow:
            at = seq - first
            before, topic, sizes, after = labels[indexes[at]]
            seqno, its_headers = headers[2 * at : 2 * at + 2]
            signature, proof = signatures[2 * at : 2 * at + 2]
            its_times = times[at * TIMES_BYTES : (at + 1) * TIMES_BYTES]
            meta = b"".join((its_times, before, seqno, signature, sizes, proof, topic, its_headers, after))
            return MessageRow(partition, seq, meta, bodies[bounds[at] : bounds[at + 1]])

        return map(row, seqs)
