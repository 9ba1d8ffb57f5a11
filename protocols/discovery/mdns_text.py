"""The TXT record of libp2p's mDNS: the attribute ``dnsaddr``, once for each address. Pure.

Rules: https://github.com/libp2p/specs/blob/master/discovery/mdns.md. DNS libraries keep only the first value of a
repeated attribute (RFC 6763, section 6.4), so the record is written and read here.
"""

from collections.abc import Sequence
from typing import Final

ADDR_BYTES_MAX: Final = 255 - len("dnsaddr=")
"""Bytes of the longest address that fits a string of a TXT record."""


def encode_text(addrs: Sequence[str]) -> bytes:
    """Return the record for multiaddrs of at most `ADDR_BYTES_MAX` bytes."""
    texts = [f"dnsaddr={addr}" for addr in addrs]
    return b"".join(bytes([len(text)]) + text for text in map(str.encode, texts))


def decode_text(record: bytes) -> list[str]:
    """Return the addresses of a record, each once and unchecked."""
    found: dict[str, None] = {}
    start = 0
    while start < len(record) and (end := start + 1 + record[start]) <= len(record):
        name, _, value = record[start + 1 : end].partition(b"=")
        if name.lower() == b"dnsaddr" and value:
            found[value.decode("ascii", "replace")] = None
        start = end
    return list(found)
