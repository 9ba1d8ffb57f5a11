"""Packs messages into columns that Arrow can use without copying. Pure."""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from dep2p.base.encoding.planes import from_planes
from dep2p.errors import ProtocolError, SealedContentError
from dep2p.protocols.queues.admin import ANSWER_BYTES
from dep2p.protocols.queues.attributes import (
    CAPTURED_HEADER,
    ENVELOPE_FIRST,
    ENVELOPE_FRONT,
    Attributes,
    readable_attributes,
)
from dep2p.protocols.queues.message import FIXED_BYTES, TIMES_BYTES, decode_row
from dep2p.protocols.queues.operations.offsets import MessageColumns
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.rights.seal_mark import is_sealed

IDENTITY: Final = struct.Struct(">x15sQ")
"""See `ReadColumns.identify`. The first byte keeps it from looking sealed."""
_NO_IDENTITY: Final = bytes(IDENTITY.size)
_IN_ENVELOPE: Final = slice(23, 46)
_ROW_BYTES: Final = 32
_BOUND_BYTES: Final = 8
_HEAD: Final = slice(TIMES_BYTES, FIXED_BYTES + 21)
"""In the meta of a captured message, all between its times and its envelope, whose size is in it."""
_ENTRY_BYTES: Final = 12
_NO_ENVELOPE: Final = b"\x40"
"""Empty bytes in CBOR."""


class ColumnRun(NamedTuple):
    """Messages with numbers in a row that are in columns already, as those of a block are."""

    seqs: range
    times: bytes
    """The first `TIMES_BYTES` of each meta."""
    bodies: bytes
    body_bounds: Sequence[int]
    label_indexes: Sequence[int]
    meta_of: Callable[[int], bytes]
    """Returns a meta with the attributes of a label."""
    signed_headers: Sequence[bytes] = ()
    """Those of each message, if the page wants them."""

    def identified(self, seqnos: Sequence[bytes]) -> "ColumnRun":
        """Return the run with identities in place of bodies. ``seqnos`` has those that the labels lack."""
        of_label = {
            each: _identity(MessageRow(0, 0, self.meta_of(each), b"")) for each in dict.fromkeys(self.label_indexes)
        }
        identities = [
            known[: -len(seqno)] + seqno if seqno and known != _NO_IDENTITY else known
            for known, seqno in zip(map(of_label.__getitem__, self.label_indexes), seqnos, strict=True)
        ]
        bodies = b"".join(identities)
        return self._replace(bodies=bodies, body_bounds=range(0, len(bodies) + 1, IDENTITY.size))


class ColumnPage:
    """Collects the messages of one reply."""

    def __init__(self, after: int, *, identify: bool = False, signed_headers: bool = False) -> None:
        self.wants_signed_headers: bool = signed_headers
        self._signed_headers: list[bytes] = []
        self.wants_identities: bool = identify
        self.after: int = after
        self.room_bytes: int = ANSWER_BYTES
        self._replayed = 0
        self._offsets: list[int] = []
        self._times: list[bytes] = []
        self._bodies: list[bytes] = []
        self._bounds = [0]
        self._indexes: list[int] = []
        self._attributes: dict[tuple[bytes, bool], int] = {}
        self._shapes: dict[bytes, tuple[int, dict[bytes, int]]] = {}
        """By `_HEAD`: where the envelope ends, and the index of the attributes for what follows it."""

    def add(self, rows: Iterable[MessageRow], last: int) -> bool:
        """Add the stored messages up to the offset ``last``; return whether all of them fit."""
        taken: list[MessageRow] = []
        has_all = self._take(rows, last, taken)
        bodies = list(map(_identity, taken)) if self.wants_identities else [each.body for each in taken]
        self._offsets += [each.seq for each in taken]
        self._times += [each.meta[7::-1] for each in taken]  # a meta begins with it, big-endian
        self._bodies += bodies
        self._bounds[-1:] = accumulate(map(len, bodies), initial=self._bounds[-1])
        return has_all

    def add_run(self, run: ColumnRun, low: int, high: int) -> bool:
        """Add a part of a run, with no work for each message but copying; return whether all of it fits.

        It ends before a replayed dead letter, which is left to `add`.
        """
        start, bounds = low - run.seqs.start, run.body_bounds
        signed_headers = run.signed_headers[start : start + high - low + 1]
        header_bounds = list(accumulate(map(len, signed_headers), initial=0))

        def size_up_to(end: int) -> int:
            size = bounds[end] - bounds[start] + (end - start) * _ROW_BYTES
            if self.wants_signed_headers:
                size += header_bounds[end - start] + (end - start) * _BOUND_BYTES
            return size

        ends = range(start + 1, start + high - low + 2)
        indexes: dict[int, int] = {}
        at = start
        for label in dict.fromkeys(run.label_indexes[start : ends[-1]]):
            at, row = run.label_indexes.index(label, at), MessageRow(0, 0, run.meta_of(label), b"")
            if size_up_to(at + 1) > self.room_bytes or decode_row(row).only_channel:
                ends = range(ends.start, at + 1)
                break
            index = self._index_of(row)
            assert index is not None
            indexes[label] = index
        count = bisect_right(ends, self.room_bytes, key=size_up_to)
        end, shift = start + count, self._bounds[-1] - bounds[start]
        self._offsets += run.seqs[start:end]
        self._signed_headers += signed_headers[:count]
        self._indexes += map(indexes.__getitem__, run.label_indexes[start:end])
        planes = [run.times[start * TIMES_BYTES + byte : end * TIMES_BYTES : TIMES_BYTES] for byte in range(7, -1, -1)]
        self._times.append(from_planes(b"".join(planes), 8))
        self._bodies.append(run.bodies[bounds[start] : bounds[end]])
        self._bounds += map(shift.__add__, bounds[start + 1 : end + 1])
        self.after, self.room_bytes = low + count - 1, self.room_bytes - size_up_to(end)
        return self.after == high

    def _take(self, rows: Iterable[MessageRow], last: int, taken: list[MessageRow]) -> bool:
        shapes, indexes = self._shapes, self._indexes
        room, identify = self.room_bytes, self.wants_identities
        signed_headers = None
        for row in rows:
            if self.wants_signed_headers:
                signed_headers = _signed_headers_of(row)
                room -= len(signed_headers) + _BOUND_BYTES
            room -= (IDENTITY.size if identify else len(row.body)) + _ROW_BYTES
            if room < 0 and indexes:
                self.after = row.seq - 1
                return False
            meta = row.meta
            shape = shapes.get(meta[_HEAD])
            if shape is None or (index := shape[1].get(meta[shape[0] :])) is None:
                self.room_bytes = room
                index, room = self._index_of(row), self.room_bytes
                if index is None:
                    continue
            indexes.append(index)
            taken.append(row)
            if signed_headers is not None:
                self._signed_headers.append(signed_headers)
        self.after, self.room_bytes = last, room
        return True

    def _index_of(self, row: MessageRow) -> int | None:
        """Enter a message's attributes. Return None if it is damaged, or a replayed dead letter."""
        try:
            message = decode_row(row)
        except ProtocolError:
            return None
        if message.only_channel:
            self._replayed += 1
            return None
        raw, cut, known = message.attributes, _HEAD.stop, self._attributes
        if found := ENVELOPE_FIRST.match(raw):  # without its envelope, a sensor's messages all have the same attributes
            size, start = found[1] or found[2], found.end()
            end = start + int.from_bytes(size)
            raw, cut = (
                raw[: start - len(size) - 1] + _NO_ENVELOPE + raw[end:],
                cut if message.author else FIXED_BYTES + end,
            )
        if (entry := (raw, message.author != b"")) not in known:
            known[entry] = len(known)
            self.room_bytes -= len(raw) + _ENTRY_BYTES
        self._shapes.setdefault(row.meta[_HEAD], (cut, {}))[1][row.meta[cut:]] = known[entry]
        return known[entry]

    def packed(self) -> MessageColumns:
        """Return the reply."""
        return MessageColumns(
            after=self.after,
            count=len(self._offsets) + self._replayed,
            offsets=_packed(self._offsets),
            published_us=b"".join(self._times),
            bodies=b"".join(self._bodies),
            body_bounds=_packed(self._bounds),
            attributes=tuple(raw for raw, _ in self._attributes),
            from_others=tuple(is_other for _, is_other in self._attributes),
            attribute_indexes=_packed(self._indexes),
            signed_headers=b"".join(self._signed_headers),
            signed_header_bounds=_bounds(self._signed_headers) if self.wants_signed_headers else b"",
        )


def _envelope(row: MessageRow) -> bytes:
    """Return the envelope of a captured message, and otherwise nothing. Raises ProtocolError."""
    message = decode_row(row)
    raw = b"" if message.author else message.attributes
    if found := ENVELOPE_FIRST.match(raw):
        return raw[found.end() : found.end() + int.from_bytes(found[1] or found[2])]
    envelope = readable_attributes(raw).headers.get(CAPTURED_HEADER)
    return envelope if isinstance(envelope, bytes) else b""


def _identity(row: MessageRow) -> bytes:
    return _envelope(row)[_IN_ENVELOPE].rjust(IDENTITY.size, b"\0")


def _signed_headers_of(row: MessageRow) -> bytes:
    try:
        envelope = _envelope(row)
        *_, proof_size, topic_size = ENVELOPE_FRONT.unpack_from(envelope)
    except ProtocolError, struct.error:
        return b""
    return envelope[ENVELOPE_FRONT.size + proof_size + topic_size :]


def opened_columns(page: MessageColumns, open_body: Callable[[Attributes, bytes], bytes]) -> MessageColumns:
    """Decrypt the sealed bodies of a page, and list those for which that fails. Raises ProtocolError."""
    distinct = [readable_attributes(raw) for raw in page.attributes]
    try:
        bodies = [page.bodies[start:end] for start, end in pairwise(numbers_in(page.body_bounds))]
        rows = list(zip([distinct[index] for index in numbers_in(page.attribute_indexes)], bodies, strict=True))
    except struct.error, IndexError, ValueError:
        raise ProtocolError("the answer to 'columns' is malformed: its columns do not fit together") from None
    sealed: list[int] = []
    for row, (attributes, body) in enumerate(rows):
        try:
            bodies[row] = open_body(attributes, body) if is_sealed(body) else body
        except SealedContentError:
            sealed.append(row)
    return replace(page, bodies=b"".join(bodies), body_bounds=_bounds(bodies), sealed=tuple(sealed))


def _bounds(bodies: Sequence[bytes]) -> bytes:
    return _packed(list(accumulate(map(len, bodies), initial=0)))


def _packed(numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def numbers_in(column: bytes) -> tuple[int, ...]:
    """Unpack a column of numbers."""
    return struct.unpack(f"<{len(column) // 8}Q", column)
