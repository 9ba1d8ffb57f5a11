"""JSON files that a later release may have written: their version is checked, and unknown fields are kept."""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dep2p.base.files.bounded_files import STATE_FILE_BYTES_MAX, read_bytes
from dep2p.base.files.checksums import checked_text, with_checksum_line
from dep2p.base.files.formats import StoredFormat

_ITEMS: Final = "items"


class _Mark(Struct):
    version: int = 0
    oldest_reader: str | None = None


def check_version(document: Mapping[str, object], path: Path, stored: StoredFormat) -> None:
    """Raise LaterReleaseError unless this release may read the object; ``ValueError`` for a malformed version."""
    mark = msgspec.convert(document, _Mark)
    stored.check(path, mark.version, mark.oldest_reader)


def unknown_fields(document: Mapping[str, object], kind: type[Struct]) -> dict[str, object]:
    """Return the fields of an object that ``kind`` does not declare."""
    return {name: value for name, value in document.items() if name not in kind.__struct_encode_fields__}


def encode_indented(document: object) -> bytes:
    """Return the content of a file that people can read, with its checksum."""
    return with_checksum_line(msgspec.json.format(msgspec.json.encode(document)))


class JsonListFile[S: Struct]:
    """A file with a list of structs. ``key`` names a row, whose unknown fields stay for as long as the row does.

    Version 0 is a bare array. A later one is an object with ``version``, ``oldest_reader`` and the array as ``items``.
    """

    def __init__(self, path: Path, stored: StoredFormat, kind: type[S], key: Callable[[S], str]) -> None:
        self.path = path
        self._stored = stored
        self._kind = kind
        self._key = key
        self._outer: dict[str, object] | None = None
        self._unknown: dict[str, dict[str, object]] = {}

    def read(self) -> list[S]:
        """Return the rows. Raises ``OSError``, ``ValueError``, LaterReleaseError."""
        try:
            items: object = msgspec.json.decode(checked_text(read_bytes(self.path, STATE_FILE_BYTES_MAX)))
        except RecursionError:
            raise ValueError("it is nested too deeply") from None
        if isinstance(items, dict):
            outer = msgspec.convert(items, dict[str, object])
            check_version(outer, self.path, self._stored)
            self._outer, items = outer, outer.get(_ITEMS)
        rows: list[S] = []
        for fields in msgspec.convert(items, list[dict[str, object]]):
            rows.append(msgspec.convert(fields, self._kind))
            self._unknown[self._key(rows[-1])] = unknown_fields(fields, self._kind)
        return rows

    def content_of(self, rows: Iterable[S]) -> bytes:
        """Return the file's next content, in the version that `read` found."""
        by_key = {self._key(row): row for row in rows}
        self._unknown = {key: self._unknown.get(key, {}) for key in by_key}
        items = [msgspec.to_builtins(row) | self._unknown[key] for key, row in by_key.items()]
        return encode_indented(items if self._outer is None else self._outer | {_ITEMS: items})
