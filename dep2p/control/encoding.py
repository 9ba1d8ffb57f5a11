"""The encodings that the daemon's control API and its client share: payloads and headers in JSON, NDJSON lines, item
framing.

Pure, and free of the node: the client imports it too. The contract is docs/reference/control-api.md.
"""

import json
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct

from dep2p.base.encoding.json_values import decode_headers as decode_headers
from dep2p.base.encoding.json_values import decode_payload as decode_payload
from dep2p.base.encoding.json_values import encode_headers as encode_headers
from dep2p.base.encoding.json_values import encode_payload as encode_payload

ITEM_ABORT: Final = 0xFFFF_FFFF
"""In place of an item's length: the stream failed. The next item is an RFC 9457 problem and the last of the body."""
LENGTH_BYTES: Final = 4
_PACK: Final = msgspec.msgpack.Encoder().encode


def fields_of(body: Struct) -> dict[str, object]:
    """The JSON fields of a call, a reply, or a part of one."""
    fields: dict[str, object] = msgspec.to_builtins(body)
    return fields


def encode_line(value: Struct | dict[str, object]) -> bytes:
    """One NDJSON line, ASCII, so that no reader splits it at an exotic line end."""
    fields = fields_of(value) if isinstance(value, Struct) else value
    return json.dumps(fields, separators=(",", ":")).encode("ascii") + b"\n"


def encode_packed(value: Struct | dict[str, object]) -> bytes:
    """One line of a feed as an item of MessagePack, in which a payload stays bytes."""
    return encode_item(_PACK(value))


class LineFormat(Struct, frozen=True):
    """A form of the lines of a feed."""

    content_type: str
    encode: Callable[[Struct | dict[str, object]], bytes]


NDJSON: Final = LineFormat("application/x-ndjson", encode_line)
PACKED: Final = LineFormat("application/vnd.dep2p.msgpack-items", encode_packed)


def encode_item(item: bytes) -> bytes:
    """An item with its length before it."""
    return len(item).to_bytes(LENGTH_BYTES, "big") + item


class ItemTooLargeError(ValueError):
    """An item's length is over the bound."""

    size_bytes: int = 0


class ItemSplitter:
    """Puts items together from a body that arrives in pieces; never buffers more than one item and one piece."""

    __slots__ = ("_buffer", "_item_bytes_max", "aborted")

    def __init__(self, item_bytes_max: int) -> None:
        self._buffer = bytearray()
        self._item_bytes_max = item_bytes_max
        self.aborted: bool = False
        """True from the length ITEM_ABORT on: the next item is a problem."""

    @property
    def is_inside_item(self) -> bool:
        """Whether a part of an item has arrived."""
        return bool(self._buffer)

    def feed(self, piece: bytes) -> list[bytes]:
        """Take a piece; return the items that are complete now. Raises :class:`ItemTooLargeError`."""
        buffer, length = self._buffer, len(piece) - LENGTH_BYTES
        if not buffer and int.from_bytes(piece[:LENGTH_BYTES]) == length <= self._item_bytes_max:
            return [bytes(piece[LENGTH_BYTES:])]
        buffer += piece
        items: list[bytes] = []
        position, end = 0, len(buffer)
        while end - position >= LENGTH_BYTES:
            start = position + LENGTH_BYTES
            length = int.from_bytes(buffer[position:start], "big")
            if length == ITEM_ABORT:
                self.aborted = True
                position = start
                continue
            if length > self._item_bytes_max:
                error = ItemTooLargeError(f"an item of {length} bytes; the limit is {self._item_bytes_max}")
                error.size_bytes = length
                raise error
            if end - start < length:
                break
            position = start + length
            with memoryview(buffer) as view:
                items.append(bytes(view[start:position]))
        if position:
            del buffer[:position]
        return items


class LineSplitter:
    """Splits a body that arrives in pieces into lines, without their ends; empty lines are left out."""

    __slots__ = ("_buffer", "_line_bytes_max")

    def __init__(self, line_bytes_max: int) -> None:
        self._buffer = bytearray()
        self._line_bytes_max = line_bytes_max

    @property
    def is_inside_line(self) -> bool:
        """Whether a part of a line has arrived."""
        return bool(self._buffer)

    def feed(self, piece: bytes) -> deque[bytes]:
        """Take a piece; return the lines that are complete now. Raises ``ValueError`` when one is over the bound."""
        *lines, rest = piece.split(b"\n")  # the buffer has no end of a line, so each byte is searched only once
        if lines:
            lines[0] = b"".join((self._buffer, lines[0]))
            self._buffer.clear()
        self._buffer += rest
        if len(self._buffer) > self._line_bytes_max:
            raise ValueError(f"a line is longer than {self._line_bytes_max} bytes")
        return deque(bytes(line) for line in lines if line)
