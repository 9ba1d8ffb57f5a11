"""Records of one width, rearranged so that their first bytes come first, then their second ones, and so on.

Similar numbers differ only in their last bytes, so the other planes compress to almost nothing.

>>> to_planes(b"a1a2a3", 2), from_planes(b"aaa123", 2)
(b'aaa123', b'a1a2a3')
"""


def to_planes(records: bytes, width: int) -> bytes:
    """Return the planes of joined records."""
    return b"".join([records[at::width] for at in range(width)])


def from_planes(planes: bytes, width: int) -> bytes:
    """Return the joined records. Raises ``ValueError`` if the last one is cut."""
    records, count = bytearray(len(planes)), len(planes) // width
    for at in range(width):
        records[at::width] = planes[at * count : (at + 1) * count]
    return bytes(records)
