"""The peers that discovery has named lately."""

from typing import Final

from cachetools import FIFOCache

from dep2p.host.interface import PeerDiscovered
from dep2p.types import PeerId

NAMED_S: Final = 3_600.0
"""A peer expires after this long unless a source reports it again, as sources do for live peers."""


class NamedPeers:
    """The latest `PeerDiscovered` of each peer, at most ``peers_max``: the least recently reported is evicted. Pure.

    ``now`` is in seconds, of any clock that does not go back.
    """

    def __init__(self, peers_max: int) -> None:
        self._named = FIFOCache[PeerId, tuple[float, PeerDiscovered]](peers_max)
        """When and how each peer was last reported, most recent last."""

    def note(self, event: PeerDiscovered, now: float) -> None:
        """A source has named a peer, perhaps again."""
        self._named.pop(event.peer, None)
        self._expire(now)
        self._named[event.peer] = (now, event)

    def events(self, now: float) -> list[PeerDiscovered]:
        """Return what was named within the last hour, the latest last."""
        self._expire(now)
        return [event for _, event in self._named.values()]

    def _expire(self, now: float) -> None:
        while self._named:
            first = next(iter(self._named))
            if self._named[first][0] > now - NAMED_S:
                return
            del self._named[first]
