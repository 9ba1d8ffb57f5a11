"""A quota that the clients of a listener share."""

import trio

from dep2p.base.flag import Flag
from dep2p.protocols.fairness.shares import MemberShares

Holder = object
"""A connection, an HTTP request, or the name of a token."""


class SharedPool:
    """Places that all clients share; one holder gets at most 7 of 8."""

    def __init__(self, places: int) -> None:
        self._places = places
        self._shares: MemberShares[Holder] = MemberShares(places)
        self._released = Flag(trio.Event)

    @property
    def taken(self) -> int:
        """Places of all holders together."""
        return self._shares.taken

    @property
    def held_most(self) -> int:
        """Places of the holder that has most."""
        return self._shares.held_most

    def has_share(self, holder: Holder, amount: int = 1) -> bool:
        """Whether the holder may take this many more slots; always true if it is alone and has none."""
        return self._shares.may_take(holder, amount) or not self._shares.taken

    def hold(self, holder: Holder, amount: int) -> None:
        """Record that the holder now has ``amount`` slots, even if the pool is smaller."""
        more = amount - self._shares.held(holder)
        if more > 0:
            self._shares.take(holder, more)
        elif more < 0:
            self._shares.release(holder, -more)
            self._released.set()

    def add(self, holder: Holder, amount: int) -> None:
        """Record that the holder has ``amount`` more slots, or fewer."""
        self.hold(holder, self._shares.held(holder) + amount)

    async def wait(self, holder: Holder, amount: int = 1) -> None:
        """Wait until the holder may take this many more slots."""
        while not self.has_share(holder, amount):
            self._released.clear()
            await self._released.wait()
