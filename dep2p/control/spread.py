"""The spread of a topic's message: which members have it, and since when (docs/spec/messaging.md §8). Pure."""

from typing import Literal

from dep2p.control.reply import Reply


class MessageArrival(Reply, frozen=True, kw_only=True):
    """One node's report of when it received a message."""

    peer: str
    state: Literal["arrived", "not seen", "no answer"]
    """A node has not seen a message of a topic that it is not in, and forgets each after ``seen_ttl_s``."""
    after_ms: float | None = None
    """Time since the first of these nodes had the message."""
    within_ms: float | None = None
    """The most by which this node's time can be off: half of a round trip to it."""
    error: str = ""


class MessageSpread(Reply, frozen=True, kw_only=True):
    """GET /v1/monitor/messages/{message}/spread: this node and the members that are up, the earliest first."""

    arrivals: tuple[MessageArrival, ...]
    unasked: int
    """Members that are up beyond the 64 that were asked."""
