"""A delivery whose event a tracer has dropped counts as missing. The findings of loss say that it may have arrived."""

from collections.abc import Collection
from dataclasses import replace
from typing import Final

import pandas as pd

from dep2p.spark_analytics.findings.model import Finding
from dep2p.spark_analytics.findings.receivers import missing_by_node, readers_of_topics
from dep2p.spark_analytics.metrics.analysis import Analysis

_OF_TOPICS: Final = ("undelivered", "loss-period", "partition")
_OF_READERS: Final = ("lossy",)
_OF_ENDS: Final = ("killed", "restarted", "silent", "cut-off", "down", "stalled")
"""An outage counts the losses to its node and from it."""
_NAMED_MAX: Final = 3


def _doubtful_losses(found: Analysis) -> pd.Series:
    """Return, for each node that lacks deliveries and has dropped events, how many of those may have arrived."""
    dropped = found.tables["lost_events"].groupby("node")["lost"].sum()
    counts = missing_by_node(found).reindex(dropped.index, fill_value=0).clip(upper=dropped)
    return counts[counts > 0].sort_values(ascending=False, kind="stable")


def count_doubtful(found: Analysis) -> int:
    """Return how many missing deliveries may have arrived in all."""
    return int(_doubtful_losses(found).sum())


def why_doubtful(found: Analysis, nodes: Collection[str]) -> str:
    """Say which events the tracers of these nodes have dropped; "" if none."""
    rows = found.tables["lost_events"]
    rows = rows[rows["node"].isin(nodes)].sort_values("lost", ascending=False, kind="stable")
    named = [
        f"{found.label(row.node)} did not write {int(row.lost):,} trace events ({row.reason})"
        for row in rows.head(_NAMED_MAX).itertuples()
    ]
    return ", ".join(named) + ", and others" * (len(rows) > _NAMED_MAX)


def with_dropped_events(found: Analysis, items: list[Finding]) -> list[Finding]:
    """Add to each finding of lost deliveries how many of them may have arrived, and why."""
    doubtful = _doubtful_losses(found)
    if not len(doubtful):
        return items
    readers = readers_of_topics(found)
    readers = readers[readers["node"].isin(doubtful.index)]
    published = found.tables["publishers"]

    def readers_in(item: Finding) -> set[str]:
        if item.kind in _OF_READERS:
            return {item.subject}
        if item.kind in _OF_TOPICS:
            topics = [item.subject]
        elif item.kind == "lossy-publisher" or item.kind in _OF_ENDS:
            topics = published.loc[published["publisher"] == item.subject, "topic"]
        else:
            return set()
        return {*readers.loc[readers["topic"].isin(topics), "node"], *[item.subject] * (item.kind in _OF_ENDS)}

    def qualified(item: Finding) -> Finding:
        nodes = doubtful[doubtful.index.isin(readers_in(item))]
        count = int(nodes.sum())
        if isinstance(lost := item.evidence.get("lost", 0 if item.kind in _OF_ENDS else None), int):
            count = min(count, lost)
        if not count:
            return item
        text = f"{item.text}; up to {count:,} of these may have arrived, since {why_doubtful(found, nodes.index)}"
        return replace(item, text=text, evidence={**item.evidence, "may_have_arrived": count})

    return [qualified(item) for item in items]
