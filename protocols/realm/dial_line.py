"""The absent members that are next to be dialed, so that a round of dials does not sort them all. Pure."""

from collections.abc import Callable, Sequence
from typing import Final

from cachetools import FIFOCache

from dep2p.types import PeerId

FRONT_MAX: Final = 64
"""The members that one round looks at. A line of up to this many is made anew for each round."""


class DialLine:
    """A sorted line that lasts for one round for each `FRONT_MAX` members that it took to make it."""

    def __init__(self) -> None:
        self._line: dict[PeerId, None] = {}
        self._late = FIFOCache[PeerId, None](FRONT_MAX)
        self._rounds_left = 0

    @property
    def is_outdated(self) -> bool:
        """Whether `renew` is due before the next round."""
        return self._rounds_left <= 0

    def outdate(self) -> None:
        """Note that any member may be wanted now."""
        self._rounds_left = 0

    def renew(self, peers: Sequence[PeerId], candidates: int) -> None:
        """Take the wanted members in their order, which were found among that many candidates."""
        self._line = dict.fromkeys(peers)
        self._late.clear()
        self._rounds_left = 1 + max(0, candidates - 1) // FRONT_MAX

    def add(self, peer: PeerId) -> None:
        """Have the next rounds look at a member that is due soon. If many more come, it waits at the line's end."""
        self._late[peer] = None
        self._line.setdefault(peer)

    def front(self, is_wanted: Callable[[PeerId], bool]) -> list[PeerId]:
        """Return the members for one round."""
        self._rounds_left -= 1
        first: list[PeerId] = []
        unwanted: list[PeerId] = []
        for peer in self._line:
            (first if is_wanted(peer) else unwanted).append(peer)
            if len(first) == FRONT_MAX:
                break
        for peer in unwanted:
            del self._line[peer]
        return list(dict.fromkeys((*first, *filter(is_wanted, self._late))))

    def dialed(self, peer: PeerId, *, is_due_soon: bool) -> None:
        """Move a member to the end of the line. One that is due soon must not wait for those before it."""
        self._line.pop(peer, None)
        self._late.pop(peer, None)
        self._line[peer] = None
        if is_due_soon:
            self.add(peer)
