"""The places for TLS connections that have not brought a token, and the line of those that wait for one.

A program's parallel calls and a stranger's idle connections look alike until the first tokens come. So a newcomer whose
address has its full share waits, unread, for as long as tokens keep freeing those places. When none has for two
seconds, it replaces the address's oldest connection, and while that goes on, tokens prolong no wait in that line. Idle
connections thus delay a caller by one such wait, however many they are.

No one waits for the places of other addresses: when all are taken, the address that holds most loses its oldest.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.daemon.bounds import ControlBounds

WAITING_MAX: Final = 256
_TICK_S: Final = 0.25
"""Waits are counted in ticks, so that a stall of the daemon itself does not use them up."""
_IDLE_TICKS_MAX: Final = 8
"""Less than half of the 5 s in which common clients expect a handshake."""
_TICKS_MAX: Final = 80
_PASSES: Final = 3
"""Passes of the event loop between two replacements, in which the handshakes of the others go on."""


@dataclass(slots=True, eq=False)
class UnprovenConnection:
    """A connection that has not presented the token yet. Cancelling ``scope`` closes it."""

    block: str
    scope: trio.CancelScope


@dataclass(slots=True)
class _PlaceWait:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    idle_ticks: int = 0


class UnprovenPlaces:
    """The places of one listener. The connections of an address get theirs in the order of arrival."""

    def __init__(self, bounds: ControlBounds, on_replaced: Callable[[str], None]) -> None:
        """``on_replaced`` gets the address block of each connection that is closed for a newcomer."""
        self._bounds = bounds
        self._on_replaced = on_replaced
        self._placed_s: dict[UnprovenConnection, float] = {}
        self._held: Counter[str] = Counter()
        self._waiting: dict[UnprovenConnection, _PlaceWait] = {}
        self._replacing = trio.StrictFIFOLock()
        self._crowded_until_s: FIFOCache[str, float] = FIFOCache(WAITING_MAX)
        """For each address at which a wait has run out: until when its tokens prolong none."""

    def __len__(self) -> int:
        return len(self._placed_s)

    async def take(self, connection: UnprovenConnection) -> None:
        """Wait for a place. Call `leave` afterwards, also if this is cancelled."""
        block = connection.block
        wait = self._waiting[connection] = _PlaceWait()
        with wait.scope:
            if len(self._waiting) > WAITING_MAX:
                ((longest_line, _),) = Counter(each.block for each in self._waiting).most_common(1)
                self._admit_first(longest_line)
            for _ in range(_TICKS_MAX):
                if not self._has_its_share(block) or self._is_stale(self._next_to_go(block)):
                    self._admit_first(block)
                await trio.sleep(_TICK_S)
                wait.idle_ticks += 1
                if wait.idle_ticks >= _IDLE_TICKS_MAX:
                    break
            await self._force_in(connection)

    def leave(self, connection: UnprovenConnection, *, has_token: bool = False) -> None:
        """Give up a connection's place or wait, if it has one."""
        self._waiting.pop(connection, None)
        if connection not in self._placed_s:
            return
        self._vacate(connection)
        block = connection.block
        if has_token and trio.current_time() > self._crowded_until_s.get(block, float("-inf")):
            for each, wait in self._waiting.items():
                if each.block == block:
                    wait.idle_ticks = 0
        self._admit_first(block)

    async def _force_in(self, connection: UnprovenConnection) -> None:
        async with self._replacing:
            self._crowded_until_s[connection.block] = trio.current_time() + self._bounds.tls_handshake_timeout_s
            while connection in self._waiting:
                for _ in range(_PASSES):
                    await trio.lowlevel.checkpoint()
                self._admit_first(connection.block)

    def _admit_first(self, block: str) -> None:
        """Give a place to the first waiting connection of an address, if need be that of another connection."""
        connection = next((each for each in self._waiting if each.block == block), None)
        if connection is None:
            return
        if self._has_its_share(block) or len(self) >= self._bounds.connections_unproven_max:
            replaced = self._next_to_go(block)
            self._vacate(replaced)
            replaced.scope.cancel()
            self._on_replaced(replaced.block)
        self._placed_s[connection] = trio.current_time()
        self._held[block] += 1
        self._waiting.pop(connection).scope.cancel()

    def _vacate(self, connection: UnprovenConnection) -> None:
        del self._placed_s[connection]
        self._held -= Counter([connection.block])  # this also forgets an address that holds nothing

    def _has_its_share(self, block: str) -> bool:
        return self._held[block] >= self._bounds.connections_unproven_per_block_max

    def _next_to_go(self, block: str) -> UnprovenConnection:
        """Return the connection that a newcomer from this address would replace."""
        if self._has_its_share(block):
            return next(each for each in self._placed_s if each.block == block)
        return max(self._placed_s, key=lambda each: self._held[each.block])  # among equals, the oldest

    def _is_stale(self, connection: UnprovenConnection) -> bool:
        return trio.current_time() - self._placed_s[connection] > self._bounds.tls_handshake_timeout_s
