"""The checksum of a binary file. It is apart from checksums.py, since `hashlib` would cost each client 2 MB."""

import hashlib
from typing import Final

from dep2p.base.files.checksums import ChecksumError

_DIGEST_BYTES: Final = 32


def with_digest(header: bytes, body: bytes) -> bytes:
    """Return the content of a binary file: a line that names its format, the SHA-256 of the body, and the body."""
    return header + hashlib.sha256(body).digest() + body


def checked_body(header: bytes, content: bytes) -> bytes:
    """Return the body of a file that `with_digest` made. Raises ChecksumError."""
    body = content[len(header) + _DIGEST_BYTES :]
    if content != with_digest(header, body):
        raise ChecksumError("its checksum is wrong")
    return body
