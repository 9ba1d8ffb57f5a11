"""The time by which an author dates its messages, so that its own wrong clock does not decide a last value."""

import math
from typing import Final

import trio

from dep2p.base.seams import time
from dep2p.node.realm.membership import Membership

_TOLERANCE_MS: Final = 2_000
"""A clock offset up to this size is ignored, since it may be only the delay of the network."""
_REVIEW_S: Final = 1.0
_UNKNOWN_S: Final = 0.005
"""How often the clock offset is recomputed while no member has reported its clock."""


class RealmClock:
    """The median of the clocks of this node and its connected members. A connected leaf leaves out its own clock."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._offset_ms = 0
        self._review_at_s = -math.inf

    def now_us(self) -> int:
        """Return the time in Unix microseconds."""
        if trio.current_time() >= self._review_at_s:
            offsets = self._membership.clock_offsets_ms()
            ordered = sorted(offsets if offsets and self._membership.topology.is_leaf else [0, *offsets])
            median = ordered[len(ordered) // 2]
            self._offset_ms = median if _TOLERANCE_MS < abs(median) < 2**48 else 0
            self._review_at_s = trio.current_time() + (_REVIEW_S if offsets else _UNKNOWN_S)
        return time.time_ns() // 1_000 + self._offset_ms * 1_000

    def of_members_us(self) -> list[int]:
        """Return a Unix time that each connected member's clock has reached. In a realm without a ledger, that is when
        its record was issued."""
        membership = self._membership
        if offsets_ms := membership.clock_offsets_ms():
            return [time.time_ns() // 1_000 + each * 1_000 for each in offsets_ms]
        connected = filter(membership.verified_connection, membership.topology.members_up())
        return [int(each.issued_s * 1e6) for each in map(membership.member, connected) if each is not None]
