"""The checksums of stored data: of a row in a database, and of a text file. digests.py has that of a binary file.

They find accidents, such as a flipped bit or a cut file. Whoever can write the data can write its checksum too.

The checksum of a text file is its last line: the 32 bits of a CRC-32, as spaces and tabs. Earlier releases refuse
unknown fields in these files but skip white space. They also drop the line when they write the file, whereas a checksum
in a second file would be stale then.
"""

import codecs
import zlib
from typing import Final

from dep2p.base.files.bounded_files import UTF16_MARKS

_LINE_BYTES: Final = 33
_BITS: Final = bytes.maketrans(b"01", b" \t")


class ChecksumError(ValueError):
    """Stored data differs from what was written."""


def row_sum(numbers: tuple[object, ...], *blobs: object) -> int:
    """Return the checksum of a row. Damaged fields may have any type, and still give a number."""
    total = zlib.crc32(repr(numbers).encode())
    for blob in blobs:
        total = zlib.crc32(blob if isinstance(blob, bytes) else repr(blob).encode(), total)
    return total


def with_checksum_line(text: bytes) -> bytes:
    """Return the content of a text file, followed by the line with its checksum."""
    text = text if text.endswith(b"\n") else text + b"\n"
    return text + f"{zlib.crc32(text):032b}\n".encode().translate(_BITS)


def has_checksum_line(content: bytes) -> bool:
    """Whether a text file ends with a checksum. Files of earlier releases, and of other programs, have none."""
    return len(content) > _LINE_BYTES and content.endswith(b"\n") and not content[-_LINE_BYTES:-1].strip(b" \t")


def checked_text(content: bytes) -> bytes:
    """Return the content of a text file without its checksum line, if it has one. Raises ChecksumError.

    A byte order mark, which an editor may have added, is dropped.
    """
    if content.startswith(UTF16_MARKS):
        raise ChecksumError("it is saved as UTF-16; save the file as UTF-8")
    content = content.removeprefix(codecs.BOM_UTF8)
    if not has_checksum_line(content):
        return content
    text = content[:-_LINE_BYTES]
    if with_checksum_line(text) != content:
        raise ChecksumError(
            "its checksum is wrong, so it is damaged or was edited. After an edit, delete its last line, which looks "
            "empty and is the checksum"
        )
    return text
