"""Remembers which large positions the other copies are likely to hold, so that repair can send them a difference.

A copy that the reader does not reach holds what it last fetched from here. One that the reader reaches a moment later
holds the position before the latest. The memory is bounded, and a copy whose base is gone gets the whole position.
"""

from typing import Final

from cachetools import LRUCache

from dep2p.protocols.capture.differences import WHOLE_BYTES_MAX, checksum
from dep2p.types import PeerId

_BYTES_MAX: Final = 16 << 20
ANY_COPY: Final = PeerId("")


class RepairBases:
    """Earlier positions of one queue's durable names, each by its note's key and the copy that should have it."""

    def __init__(self) -> None:
        self._held = LRUCache[tuple[str, PeerId], bytes](_BYTES_MAX, getsizeof=len)

    def note(self, key: str, copy: PeerId, position: bytes) -> None:
        """Remember that a copy, or `ANY_COPY`, holds a position."""
        if WHOLE_BYTES_MAX < len(position) <= _BYTES_MAX:
            self._held[key, copy] = position

    def find(self, key: str, copy: PeerId, wanted: int) -> bytes | None:
        """Return the position whose checksum a copy has named; None if it is not remembered."""
        found = filter(None, (self._held.get((key, each)) for each in (copy, ANY_COPY)))
        return next((each for each in found if checksum(each) == wanted), None)
