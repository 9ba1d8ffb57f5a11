"""Packs messages into columns that Arrow can use without copying. Pure."""

import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Final

from msgspec.structs import replace

from dep2p.errors import ProtocolError, SealedContentError
from dep2p.protocols.queues.admin import ANSWER_BYTES
from dep2p.protocols.queues.attributes import CAPTURED_HEADER, ENVELOPE_FIRST, Attributes, readable_attributes
from dep2p.protocols.queues.message import FIXED_BYTES, TIMES_BYTES, decode_row
from dep2p.protocols.queues.operations.offsets import MessageColumns
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.rights.seal_mark import is_sealed

IDENTITY: Final = struct.Struct(">x15sQ")
"""See `ReadColumns.identify`. The first byte keeps it from looking sealed."""
_IN_ENVELOPE: Final = slice(23, 46)
_ROW_BYTES: Final = 32
_HEAD: Final = slice(TIMES_BYTES, FIXED_BYTES + 21)
"""In the meta of a captured message, all between its times and its envelope, whose size is in it."""
_ENTRY_BYTES: Final = 12
_NO_ENVELOPE: Final = b"\x40"
"""Empty bytes in CBOR."""


class ColumnPage:
    """Collects the messages of one reply."""

    def __init__(self, after: int, *, identify: bool = False) -> None:
        self._identify = identify
        self.after: int = after
        self.room_bytes: int = ANSWER_BYTES
        self._replayed = 0
        self._messages: list[MessageRow] = []
        self._indexes: list[int] = []
        self._attributes: dict[tuple[bytes, bool], int] = {}
        self._shapes: dict[bytes, tuple[int, dict[bytes, int]]] = {}
        """By `_HEAD`: where the envelope ends, and the index of the attributes for what follows it."""

    def add(self, rows: Iterable[MessageRow], last: int) -> bool:
        """Add the stored messages up to the offset ``last``; return whether all of them fit."""
        shapes, taken, indexes = self._shapes, self._messages, self._indexes
        room, identify = self.room_bytes, self._identify
        for row in rows:
            room -= (IDENTITY.size if identify else len(row.body)) + _ROW_BYTES
            if room < 0 and taken:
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
        bodies = list(map(_identity, self._messages)) if self._identify else [each.body for each in self._messages]
        return MessageColumns(
            after=self.after,
            count=len(bodies) + self._replayed,
            offsets=_packed([each.seq for each in self._messages]),
            published_us=b"".join([each.meta[7::-1] for each in self._messages]),  # a meta begins with it, big-endian
            bodies=b"".join(bodies),
            body_bounds=_bounds(bodies),
            attributes=tuple(raw for raw, _ in self._attributes),
            from_others=tuple(is_other for _, is_other in self._attributes),
            attribute_indexes=_packed(self._indexes),
        )


def _identity(row: MessageRow) -> bytes:
    message = decode_row(row)
    raw = b"" if message.author else message.attributes
    found = ENVELOPE_FIRST.match(raw)
    envelope = raw[found.end() :] if found else readable_attributes(raw).headers.get(CAPTURED_HEADER)
    return (envelope[_IN_ENVELOPE] if isinstance(envelope, bytes) else b"").rjust(IDENTITY.size, b"\0")


def opened_columns(page: MessageColumns, open_body: Callable[[Attributes, bytes], bytes]) -> MessageColumns:
    """Decrypt the sealed bodies of a page, and list those for which that fails. Raises ProtocolError."""
    distinct = [readable_attributes(raw) for raw in page.attributes]
    try:
        bodies = [page.bodies[start:end] for start, end in pairwise(numbers_in(page.body_bounds))]
        rows = list(zip([distinct[index] for index in numbers_in(page.attribute_indexes)], bodies, strict=True))
    except (struct.error, IndexError, ValueError):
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
