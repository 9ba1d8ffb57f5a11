"""The address book of a realm on disk: a line that names the format, the SHA-256 of the rest, then JSON."""

from pathlib import Path
from typing import Final

import msgspec

from dep2p.base.files.digests import checked_body, with_digest
from dep2p.base.files.formats import ADDRESS_BOOK
from dep2p.base.files.private_file import replace_private_file
from dep2p.protocols.realm.address_book import BookContents

_MARK: Final = "dep2p-book-v"
_FORMAT: Final = f"{_MARK}{ADDRESS_BOOK.version}\n".encode()
_BYTES_MAX: Final = 1 << 29
"""More than the fullest book of 10,000 members takes."""


def book_path(records_path: Path) -> Path:
    """Return the path of the book that belongs to a file of member records."""
    return records_path.with_suffix(".book")


def read_book(path: Path) -> BookContents:
    """Read the file and change nothing. Raises LaterReleaseError, ``OSError``, ``ValueError``."""
    with path.open("rb") as file:
        data = file.read(min(path.stat().st_size, _BYTES_MAX))
    ADDRESS_BOOK.check_mark(path, data[:32].decode("latin-1"), _MARK)
    try:
        return msgspec.json.decode(checked_body(_FORMAT, data), type=BookContents)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def write_book(path: Path, contents: BookContents) -> None:
    """Write the file, mode 0600, complete or not at all. Raises ``OSError``."""
    replace_private_file(path, with_digest(_FORMAT, msgspec.json.encode(contents)))
