"""Bounds of a relay, and the peer that asks it."""

from cachetools import FIFOCache
from msgspec import Struct

from dep2p.base.token_bucket import TokenBucket
from dep2p.types import PeerId

_BUCKETS_MAX = 4_096


class RelayRequester(Struct, frozen=True):
    """A peer that asks a relay for something.

    ``block``: its address block, by which strangers share. ``is_member``: it has proved its membership of a realm of
    the relay.
    """

    peer: PeerId
    block: str
    is_member: bool


class ReservationBounds(Struct, frozen=True, kw_only=True):
    """Bounds of the reservations of one relay.

    Of ``total_max`` reservations, strangers hold ``unproven_max`` at most, and ``per_block_max`` in one address block;
    the places above ``unproven_max`` are kept for members. Members of one block hold ``members_per_block_max`` at
    most, so that one member with many identities does not take all. ``unused_s``: seconds for which a new reservation
    keeps its place against other peers of its own block, so that its holder has time to be dialled.
    """

    total_max: int = 256
    unproven_max: int = 192
    per_block_max: int = 64
    members_per_block_max: int = 128
    unused_s: float = 10.0
    lasts_s: float = 3_600.0
    asks_per_s: float = 8.0
    """Asks a second of the strangers of one address block together, and of each member."""
    asks_burst: int = 128
    renewals_per_s: float = 0.1
    """Renewals a second of one reservation: they have a rate of their own, which no other peer can use up."""
    renewals_burst: int = 4


class CircuitBounds(Struct, frozen=True, kw_only=True):
    """Bounds of the circuits of one relay.

    As with reservations, the places above ``unproven_max``, and above ``unproven_per_target_max`` to one peer, are
    kept for circuits that members dial. ``per_source_max``: circuits that one stranger has dialled;
    ``per_member_max``: one member. ``per_pair_max``: circuits from one peer to another; a further one ends the oldest
    of them. A circuit ends after ``carried_bytes_max`` in one direction, or after ``lasts_s``; one between two members
    only where ``limits_member_bytes`` or ``limits_member_time`` says so.
    """

    total_max: int = 256
    unproven_max: int = 192
    per_source_max: int = 16
    per_member_max: int = 64
    per_target_max: int = 64
    unproven_per_target_max: int = 48
    per_pair_max: int = 2
    carried_bytes_max: int = 268_435_456
    lasts_s: float = 3_600.0
    asks_per_s: float = 8.0
    """Asks a second of the strangers of one address block together, and of each member."""
    asks_burst: int = 128
    member_asks_factor: int = 1
    """A member's rate and burst are this many times higher."""
    limits_member_bytes: bool = True
    limits_member_time: bool = True

    def limit(self, *, of_members: bool) -> tuple[int, float]:
        """Return the bytes in each direction and the seconds that one circuit may use; 0 for no limit."""
        return (
            self.carried_bytes_max if self.limits_member_bytes or not of_members else 0,
            self.lasts_s if self.limits_member_time or not of_members else 0.0,
        )


def unproven_places(total_max: int) -> int:
    """Return how many of a relay's places strangers may hold: a quarter is kept for members."""
    return total_max - total_max // 4


class AskRates:
    """Rates at which peers ask: one for the strangers of an address block together, one for each member."""

    __slots__ = ("_buckets", "_burst", "_member_factor", "_per_s")

    def __init__(self, per_s: float, burst: int, member_factor: int = 1) -> None:
        self._member_factor = member_factor
        self._per_s = per_s
        self._burst = burst
        self._buckets: FIFOCache[tuple[bool, str], TokenBucket] = FIFOCache(_BUCKETS_MAX)

    def may_ask(self, requester: RelayRequester, now_s: float) -> bool:
        """Take a token; False when there is none."""
        key = (requester.is_member, requester.peer if requester.is_member else requester.block)
        bucket = self._buckets.get(key)
        if bucket is None:
            factor = self._member_factor if requester.is_member else 1
            bucket = self._buckets[key] = TokenBucket(factor * self._per_s, factor * self._burst)
        return not bucket.take(now_s)
