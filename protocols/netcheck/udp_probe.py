"""One datagram that any QUIC server answers without a handshake: of a version that does not exist. Pure.

A server answers an unknown version with a Version Negotiation packet (RFC 9000 section 6.1), which repeats the
connection ids of the requester.
"""

from typing import Final

DATAGRAM_BYTES: Final = 1_200
"""Smaller ones are dropped (RFC 9000 section 14.1)."""
ID_BYTES: Final = 8
_VERSION: Final = 0x1A2A3A4A
"""Reserved to force the negotiation (RFC 9000 section 15)."""
_LONG_HEADER: Final = 0xC0


def ask(source_id: bytes, destination_id: bytes) -> bytes:
    """Return the datagram. Both ids have `ID_BYTES` random bytes."""
    head = bytes((_LONG_HEADER,)) + _VERSION.to_bytes(4, "big")
    ids = bytes((ID_BYTES,)) + destination_id + bytes((ID_BYTES,)) + source_id
    return (head + ids).ljust(DATAGRAM_BYTES, b"\0")


def is_answer(datagram: bytes, source_id: bytes) -> bool:
    """Whether a datagram is the answer to the ask with this ``source_id``."""
    if len(datagram) < 6 + ID_BYTES or not datagram[0] & 0x80 or datagram[1:5] != bytes(4):
        return False
    return datagram[5] == ID_BYTES and datagram[6 : 6 + ID_BYTES] == source_id
