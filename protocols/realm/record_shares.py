"""Who has brought each member's record, and which record gives way in a full table (docs/spec/realm.md §5). Pure.

Any member can make up others, sign their records, and report them as up. So the records are divided into *shares*: one
for each member that brought some first, and one for the *real* members, which this node has met or the ledger names.
A member that is down gives way before one that is up, and a large share before a small one.

Within a share, the member that went down last gives way. With the oldest instead, a stream of inventions or of short
runs would erase every absent member. This way it replaces only itself.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field

from dep2p.types import PeerId


@dataclass(slots=True, eq=False)
class _Share:
    introducer: PeerId | None = None
    up: dict[PeerId, None] = field(default_factory=dict[PeerId, None])
    down: dict[PeerId, None] = field(default_factory=dict[PeerId, None])
    """In the order in which they arrived or went down."""

    @property
    def size(self) -> int:
        return len(self.up) + len(self.down)


class RecordShares:
    """The members that have a record in one table, by share. The introducer None is this node's disk."""

    def __init__(self) -> None:
        self.is_up: Callable[[PeerId], bool] = lambda _: False
        """Whether a member is connected, or a neighbour says that it is up. Call `review` when that changes."""
        self._real = _Share()
        self._introduced: dict[PeerId | None, _Share] = {}
        self._share_of: dict[PeerId, _Share] = {}

    def is_hearsay(self, peer: PeerId) -> bool:
        """Whether a member's record counts against the member that brought it."""
        return self._share_of.get(peer, self._real) is not self._real

    def down_from(self, introducer: PeerId) -> Collection[PeerId]:
        """Return the members of an introducer's share that are down."""
        share = self._introduced.get(introducer)
        return () if share is None else share.down

    def introducers(self) -> Iterator[PeerId]:
        """Yield the members that have a share."""
        return (each for each in self._introduced if each is not None)

    def add_real(self, peer: PeerId) -> None:
        """Put a member into the share of the real ones."""
        if self._share_of.get(peer) is not self._real:
            self.remove(peer)
            self._add(peer, self._real)

    def add_introduced(self, peer: PeerId, introducer: PeerId | None) -> None:
        """Put a new member into the share of the member that brought its record."""
        if introducer not in self._introduced:
            self._introduced[introducer] = _Share(introducer)
        self._add(peer, self._introduced[introducer])

    def _add(self, peer: PeerId, share: _Share) -> None:
        self._share_of[peer] = share
        (share.up if self.is_up(peer) else share.down)[peer] = None

    def remove(self, peer: PeerId) -> None:
        """Forget a member, if it is in a share."""
        share = self._share_of.pop(peer, None)
        if share is None:
            return
        share.up.pop(peer, None)
        share.down.pop(peer, None)
        if not share.size and share is not self._real:
            del self._introduced[share.introducer]

    def review(self, peer: PeerId) -> None:
        """Note that a member may have come up or gone down."""
        share = self._share_of.get(peer)
        if share is not None and self.is_up(peer) != (peer in share.up):
            share.up.pop(peer, None)
            share.down.pop(peer, None)
            self._add(peer, share)

    def giving_way_to_real(self, *, is_up: bool) -> PeerId | None:
        """Return the member whose place a real one takes; None if there is none."""
        if not is_up:
            return _last_down(self._introduced.values())
        return _last_down([*self._introduced.values(), self._real]) or _last_up(self._introduced.values())

    def giving_way_to_reported(self, introducer: PeerId | None) -> PeerId | None:
        """Return the member whose place is taken by one that is up only by an introducer's word.

        That is one of the same share or of a larger one, so no introducer can shrink a share below its own size.
        """
        own = self._introduced.get(introducer, _Share())
        larger = [each for each in (*self._introduced.values(), self._real) if each.size > own.size + 1]
        return _last_down([*larger, own]) or _last_up(each for each in larger if each is not self._real)


def _last_down(shares: Iterable[_Share]) -> PeerId | None:
    largest = max((each for each in shares if each.down), key=lambda each: each.size, default=_Share())
    return next(reversed(largest.down), None)


def _last_up(shares: Iterable[_Share]) -> PeerId | None:
    largest = max(shares, key=lambda each: each.size, default=_Share())
    return next(reversed(largest.up), None)
