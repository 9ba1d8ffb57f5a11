"""What a copy knows of the messages that one durable name has set aside, and of those that an operator has dropped."""

import hashlib
from array import array
from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.aside import (
    AsideRow,
    AsideSummary,
    decode_chunk,
    decode_keys,
    encode_chunk,
    encode_keys,
    rows_of_list,
    summarize,
    total,
)
from dep2p.protocols.capture.log_index import key_of
from dep2p.protocols.capture.wire import Number, SavedPosition, decode


class _AsidePart(Struct):
    """The fields of an encoded `Position` that a copy acts on."""

    set_aside: dict[bytes, tuple[bytes, Number]] = {}
    aside_rows: list[bytes] = []
    aside_since_s: float = 0.0


class StoredChunk:
    """One chunk of a name's rows, without the dropped ones. To save memory, rows are decoded only on demand."""

    def __init__(self, raw: bytes, dropped: Collection[bytes]) -> None:
        """Raises ProtocolError."""
        self._raw = raw
        self._dropped = dropped
        rows = self.rows()
        self.summary: AsideSummary = summarize(rows.values())
        self.keys_digest: bytes = hashlib.sha256(b"".join(rows)).digest()
        self.offsets: array[int] | None = None
        """Where this copy has the message of each row, or 0; None until they were looked up."""
        self.is_incomplete: bool = True
        """Whether a row has no offset."""

    def rows(self) -> dict[bytes, AsideRow]:
        """Return the rows by their keys in the log's index."""
        keyed = ((key_of(row.stream, row.seqno), row) for row in decode_chunk(self._raw))
        return {key: row for key, row in keyed if not (row.error and key in self._dropped)}


class ListedRow(NamedTuple):
    """A message that is set aside, as a listing needs it."""

    offset: int
    """Where this copy has the message; 0 if it lacks it."""
    key: bytes
    id: bytes
    """The message's id if the position has that, and otherwise ``key``."""
    row: AsideRow


class AsideList:
    """The rows in one saved position."""

    def __init__(self, saved: SavedPosition, before: "AsideList | None") -> None:
        """Take over the chunks that have not changed since ``before``. A malformed position has no rows, since a
        subscriber can save any bytes."""
        self.chunks: dict[bytes, StoredChunk] = {}
        self.since_s: float = 0.0
        """Since when the name has rows, in Unix seconds; 0 if its reader does not say."""
        self._drops = saved.dropped, saved.dropped_keys
        self._listed: dict[bytes, tuple[bytes, int]] = {}
        known = before.chunks if before is not None and before._drops == self._drops else {}
        try:
            part = _AsidePart() if saved.is_deleted else decode(saved.position, _AsidePart)
            self._listed, self.since_s = part.set_aside, part.aside_since_s
            chunks = part.aside_rows or ([encode_chunk(rows_of_list(part.set_aside))] if part.set_aside else [])
            dropped = self._keys_dropped_in(saved)
            self.chunks = {raw: known.get(raw) or StoredChunk(raw, dropped) for raw in chunks}
        except ProtocolError:
            self._listed = {}
        # A chunk changes with each retry, but its messages stay where they are.
        earlier = {each.keys_digest: each for each in known.values()}
        for chunk in self.chunks.values():
            if (same := earlier.get(chunk.keys_digest)) is not None:
                chunk.offsets, chunk.is_incomplete = same.offsets, same.is_incomplete

    def _keys_dropped_in(self, saved: SavedPosition) -> set[bytes]:
        """Raises ProtocolError."""
        by_id = {key_of(*self._listed[each]) for each in saved.dropped if each in self._listed}
        return by_id | decode_keys(saved.dropped_keys)

    @property
    def summary(self) -> AsideSummary:
        """The counts of its rows."""
        return total([each.summary for each in self.chunks.values()])

    def rows(self) -> Iterator[ListedRow]:
        """Yield the rows that were not dropped."""
        ids = {place: message_id for message_id, place in self._listed.items()}
        for chunk in self.chunks.values():
            for at, (key, row) in enumerate(chunk.rows().items()):
                yield ListedRow(0 if chunk.offsets is None else chunk.offsets[at], key, ids.get(row.place, key), row)

    def with_drops(self, saved: SavedPosition, keys: set[bytes]) -> SavedPosition:
        """Return its position with further dropped messages. Readers of dep2p 0.15.0 know only their ids."""
        keys = keys | self._keys_dropped_in(saved)
        ids = sorted(each for each, place in self._listed.items() if key_of(*place) in keys)
        return replace(saved, dropped=tuple(ids), dropped_keys=encode_keys(keys))


def with_earlier_drops(saved: SavedPosition, before: SavedPosition) -> SavedPosition:
    """Carry over the messages that an operator has given up, until their subscription has heard of that."""
    if not (before.dropped or before.dropped_keys):
        return saved
    bare = replace(saved, dropped=(), dropped_keys=b"")
    listed = AsideList(bare, None)
    try:
        wanted = {*before.dropped, *saved.dropped, *decode_keys(before.dropped_keys), *decode_keys(saved.dropped_keys)}
    except ProtocolError:
        return bare
    kept = {each.key for each in listed.rows() if each.row.error and not wanted.isdisjoint((each.key, each.id))}
    return listed.with_drops(bare, kept)
