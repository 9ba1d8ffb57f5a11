"""The rules of what is due at a node, for the report, for `dep2p trace why` and for the view ``deliveries``.

They use only operators, so they take numpy's arrays and Spark's columns alike. `metrics.readers` makes the spans.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from dep2p.traces.schema import NOT_ACCEPTED

Values: TypeAlias = Any
NO_GROUP = 0
"""The ``group`` of a reader that is due every message itself."""


class Discards(NamedTuple):
    """What events of the kind ``discard`` mean."""

    is_dropped: Values
    """The message has not reached a reader at the event's node, even if that node delivered it."""
    is_given_up: Values
    """The message is due at the event's peer, even if that is down or has no trace."""
    is_refused: Values
    """Its publish has failed."""


def discards_of(has_reason: Callable[[str], Values], has_peer: Values) -> Discards:
    """Classify discards. What a reader leaves behind when it closes is no loss."""
    is_loss = ~has_reason("closed")
    return Discards(is_loss & ~has_peer, is_loss & has_peer, has_reason(NOT_ACCEPTED))


def last_covered(end: Values, settle_us: int) -> Values:
    """Return the time of the last publish that has time to arrive before a reader's span ends."""
    return end - settle_us


def covers(begin: Values, end: Values, t0: Values, settle_us: int) -> Values:
    """Whether a reader's span lasts from a publish until the message has had time to arrive."""
    return (begin <= t0) & (t0 <= last_covered(end, settle_us))


def is_due(ready: Values, t0: Values, was_refused: Values, has_arrived: Values) -> Values:
    """Whether a covered message is due. Before its reader is ready, or if its publish failed, only if it arrives."""
    return has_arrived | ((ready <= t0) & ~was_refused)


def is_forwarded(is_published: Values, was_due: Values, records_readers: Values) -> Values:
    """Whether a node has only passed on a message that it got."""
    return is_published & ~was_due & records_readers
