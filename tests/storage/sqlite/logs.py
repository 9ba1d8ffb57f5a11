"""Where the commits lie in a write-ahead log, whose file also holds reserved space and frames of earlier rounds."""

_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24


def commit_ends(log: bytes) -> list[int]:
    """Return the offsets at which the header and each commit end."""
    frame_bytes = _FRAME_HEADER_BYTES + int.from_bytes(log[8:12])
    salts, ends = log[16:24], [_HEADER_BYTES]
    for at in range(_HEADER_BYTES, len(log), frame_bytes):
        if log[at + 8 : at + 16] == salts and any(log[at + 4 : at + 8]):
            ends.append(at + frame_bytes)
    return ends
