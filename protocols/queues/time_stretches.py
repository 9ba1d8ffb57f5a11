"""The latest time in each stretch of a log, by which a search skips what is too old. Pure.

A capture's times need not rise: clocks go wrong, and messages from another copy keep theirs. Older stretches are
longer. So a week takes a few hundred, and a search reads in vain only a small part of what follows its result.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

_STORED: Final = struct.Struct(">QQI")
_FINENESS: Final = 32


class TimeStretch(NamedTuple):
    """The messages behind the stretch before, up to a number."""

    until: int
    latest_us: int
    reads: int = 1
    """How many reads of the store it takes."""


def decode_stretches(raw: bytes) -> list[TimeStretch]:
    """Return the stretches of `encode_stretches`."""
    return [TimeStretch(*each) for each in _STORED.iter_unpack(raw)]


def encode_stretches(stretches: Sequence[TimeStretch]) -> bytes:
    """Return the stored form, in which neighbours are joined if they are short for their age."""
    joined: list[TimeStretch] = []
    later_reads = 0
    for each in reversed(stretches):
        if joined and (joined[-1].reads + each.reads) * _FINENESS <= later_reads:
            later = joined.pop()
            joined.append(TimeStretch(later.until, max(later.latest_us, each.latest_us), later.reads + each.reads))
        else:
            joined.append(each)
        later_reads += each.reads
    return b"".join([_STORED.pack(*each) for each in reversed(joined)])
