"""The rate of one neighbour's subscriptions, grafts and prunes: what is over it is held back, and a flood is noticed.

A neighbour over its rate loses nothing: the node reads nothing of it until its debt is paid. So a flood costs this node
no more than the rate, and the flooder, which cannot send, little more. Dropping would cost the decoding of all that is
dropped, and a reset a new connection of the same flooder.

The allowance grows with the most topics that the neighbour has had at once, so announcing thousands of topics is no
flood. Repeating them, or replacing them with others, earns nothing.
"""

from typing import Final

from msgspec import Struct

from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX

CONTROL_ITEMS_PER_S: Final = 256.0
"""Subscriptions, grafts and prunes taken from one neighbour in a second, averaged: all its topics, each second."""
CONTROL_ITEMS_BURST: Final = 1_024
"""The burst size for such items: a neighbour joins or leaves all its topics, and announces them on a new stream."""
CONTROL_DEBT_MAX: Final = 1_024
"""Items that one RPC may bring above the rate, four seconds of it; more are dropped."""
CONTROL_HOLD_S: Final = 0.25
"""A neighbour in debt is paused until it has earned this many seconds of its rate, not once for each item."""
CONTROL_FLOOD_S: Final = 10.0
"""A neighbour is flooding if it sends at its rate limit for this long without ever regaining half of its burst. An
honest one has announced all its topics many times by then.
"""
ITEMS_PER_KEPT_TOPIC_PER_S: Final = 1 / 8


class ControlTaken(Struct, frozen=True):
    """The fate of one RPC's items."""

    taken: int
    hold_s: float
    """Seconds for which to read nothing of the neighbour; 0 within its rate."""
    is_flood: bool


class NeighbourControlRate:
    """A token bucket with a bounded debt."""

    __slots__ = ("_burst", "_filled_at", "_per_s", "_pressing_since", "_tokens")

    def __init__(self) -> None:
        self._tokens = self._burst = float(CONTROL_ITEMS_BURST)
        self._per_s = CONTROL_ITEMS_PER_S
        self._filled_at: float | None = None
        self._pressing_since: float | None = None
        """Since when it has been in debt, or close to it."""

    def allow_for(self, topics: int, kept_max: int) -> None:
        """Grow the allowance for a neighbour with this many topics. Only the ``kept_max`` that are kept in full can
        have meshes, so only those raise its rate."""
        topics = min(topics, ANNOUNCED_TOPICS_MAX)
        kept = min(topics, kept_max)
        burst = 2.0 * topics + 2.0 * kept  # to subscribe and unsubscribe; to graft and prune
        if burst > self._burst:
            self._tokens += burst - self._burst
            self._burst = burst
            self._per_s = max(self._per_s, kept * ITEMS_PER_KEPT_TOPIC_PER_S)

    def allow_for_member(self) -> None:
        """Give a member the highest rate, which it could earn anyway. It cannot pace the churn of patterns."""
        self._per_s = ANNOUNCED_TOPICS_MAX * ITEMS_PER_KEPT_TOPIC_PER_S

    def take(self, items: int, now: float) -> ControlTaken | None:
        """Take the items of one RPC. None: all of them are within the rate."""
        filled_at = self._filled_at
        if filled_at is not None:
            filled = self._tokens + max(0.0, now - filled_at) * self._per_s
            self._tokens = min(self._burst, filled)
        self._filled_at = now
        if self._pressing_since is not None and self._tokens >= CONTROL_ITEMS_BURST / 2:
            self._pressing_since = None
        taken = min(items, max(0, int(self._tokens + CONTROL_DEBT_MAX)))
        self._tokens -= taken
        if taken == items and self._tokens >= 0.0:
            return None
        if self._pressing_since is None:
            self._pressing_since = now
        is_flood = now - self._pressing_since >= CONTROL_FLOOD_S
        if is_flood:
            self._pressing_since = now
        return ControlTaken(taken, CONTROL_HOLD_S + max(0.0, -self._tokens) / self._per_s, is_flood)
