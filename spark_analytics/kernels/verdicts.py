"""What the other nodes made of the messages that a validator rejected."""

from typing import Final

import pyarrow as pa

from dep2p.spark_analytics.kernels.partials import (
    COUNT,
    Tables,
    among,
    grouped,
    numbers,
    shuffled,
    where,
    with_columns,
)
from dep2p.spark_analytics.kernels.scope import of_kinds

OWN_RULES: Final = ("validation failed", "message too large")
"""Reasons that depend on the code or the settings of the node that rejects, so that it may be the one at fault."""


def reject_rows(rejects: pa.Table) -> pa.Table:
    """Shuffle by message the rejects of neighbours' messages that have one of these reasons."""
    rows = where(rejects, among(rejects, "reason", OWN_RULES) & (numbers(rejects, "peer_id") != 0))
    return shuffled(rows.select(["msg_id", "node_id", "peer_id", "topic_id", "t"]), "msg_id")


def verdicts(rejects: pa.Table, copies: pa.Table) -> Tables:
    """Count by publisher the rejects, and the deliveries of those messages. The publisher is 0 if it has no trace."""
    copies = where(copies, among(copies, "msg_id", numbers(rejects, "msg_id")))
    authors = grouped(of_kinds(copies, "publish"), "msg_id", publisher_id=("min", "node_id"))

    def by_publisher(rows: pa.Table, keys: str) -> pa.Table:
        rows = rows.join(authors, "msg_id", use_threads=False)
        rows = with_columns(rows, publisher_id=numbers(rows, "publisher_id"))
        return grouped(rows, f"topic_id publisher_id {keys}", messages=COUNT, first_t=("min", "t"))

    delivered = of_kinds(copies, "deliver")
    return {
        "rejected_by": by_publisher(rejects, "node_id peer_id"),
        "accepted_by": by_publisher(where(delivered, numbers(delivered, "peer_id") != 0), "node_id"),
    }
