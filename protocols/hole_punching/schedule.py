"""The order of the tries to find a direct path beside one relayed connection. Pure."""

from enum import Enum
from typing import Final

from msgspec import Struct

from dep2p.protocols.hole_punching.ports import ROUTER_MEMORY_S
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import Rng

TRIES: Final = 3
"""Tries of a round (specification), each with a new exchange of addresses."""
FIRST_WAITS_S: Final = (5.0, 30.0, 300.0)
"""The delays before the second and following rounds, in which a peer that has just started learns its addresses."""
LATER: Final = Backoff(600.0, 3_600.0)
"""The backoff for later rounds, since networks change."""
WORKING_WAIT_S: Final = ROUTER_MEMORY_S + 5.0
"""The longest delay for a pair with work on the relay. The routers have forgotten the last round by then."""
WORKING_BYTES: Final = 2_048
"""A pair whose relay carries more in that time has work. Idle members send only probes, which take less."""
UNREADY: Final = Backoff(0.25, 30.0)
"""The delays while this node does not know its own addresses yet."""


class TryKind(Enum):
    """The way of a try."""

    REVERSE = "reverse"
    """Dial the peer's public addresses: it may be reachable itself."""
    PUNCH = "punch"
    """Exchange addresses over the relay, and dial at the same time."""


class NextTry(Struct, frozen=True):
    """Wait ``wait_s`` seconds, then try."""

    kind: TryKind
    wait_s: float


class Schedule:
    """Says what to try next, until a direct path is found or the relayed connection ends.

    Example::

        schedule = Schedule(rng)
        step = schedule.next()        # NextTry(TryKind.REVERSE, 0.0)
        step = schedule.next()        # it failed: NextTry(TryKind.PUNCH, 0.0)
        step = schedule.unready()     # no addresses to punch with yet: the same try, later
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._rounds = 0
        self._done = 0
        """Tries of this round; the first is the reversal."""
        self._unready = 0

    def next(self) -> NextTry:
        """Return the next try: this is the first, or the one before has failed."""
        self._unready = 0
        if self._done > TRIES:
            self._done = 0
            self._rounds += 1
        self._done += 1
        if self._done > 1:
            return NextTry(TryKind.PUNCH, 0.0)
        return NextTry(TryKind.REVERSE, round_wait_s(self._rounds, self._rng))

    def unready(self) -> NextTry:
        """Return the same try again for later: this node lacked what it takes."""
        self._unready += 1
        return NextTry(TryKind.PUNCH, UNREADY.after(self._unready))


def round_wait_s(rounds: int, rng: Rng) -> float:
    """Return the delay before the next round, after ``rounds`` that have failed."""
    if not rounds:
        return 0.0
    if rounds <= len(FIRST_WAITS_S):
        return FIRST_WAITS_S[rounds - 1] * (0.75 + 0.5 * rng.random())
    return LATER.jittered(rounds - len(FIRST_WAITS_S), rng)
