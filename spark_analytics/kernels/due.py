"""The rules of what is due at a node, for the report and for the view ``deliveries``.

They use only operators, so they take numpy's arrays and Spark's columns alike. `metrics.readers` makes the spans.
"""

from typing import Any, TypeAlias

Values: TypeAlias = Any
CLOSED = "closed"
"""The one reason of a discard that is no loss: the reader has left."""


def covers(begin: Values, end: Values, t0: Values, settle_us: int) -> Values:
    """Whether a reader's span lasts from a publish until the message has had time to arrive."""
    return (begin <= t0) & (t0 + settle_us <= end)


def is_due(ready: Values, t0: Values, was_refused: Values, has_arrived: Values) -> Values:
    """Whether a covered message is due. Before its reader is ready, or if its publish failed, only if it arrives."""
    return has_arrived | ((ready <= t0) & ~was_refused)


def is_forwarded(is_published: Values, was_due: Values, records_readers: Values) -> Values:
    """Whether a node has only passed on a message that it got."""
    return is_published & ~was_due & records_readers
