"""The second pass: all metrics, by corrected clocks, with one read of silver and one shuffle."""

import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.kernels.apps import map_apps, reduce_apps
from dep2p.spark_analytics.kernels.partials import Tables, remerged, with_columns
from dep2p.spark_analytics.kernels.readers import map_readers
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.kernels.snapshots import map_snapshots
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.spark_analytics.kernels.traffic import map_messages, map_rpcs, reduce_messages

_BY_TOPIC = {
    *("copies", "rejects", "validation", "discards", "recovered", "forwarded", "announced", "delivery_names"),
    *("hops", "latency", "losses", "coverage", "publishers", "topic_sums"),
    *("unanswered", "answered", "rejected_by", "accepted_by", "work", "pooled"),
}
"""The results that count messages by topic."""


def map_split(scope: PassScope, split: SilverSplit) -> Tables:
    """Return the partial results and the shuffled rows of a split."""
    steps = (map_messages, map_rpcs, map_apps, map_readers, map_snapshots)
    return _in_groups({name: table for step in steps for name, table in step(split, scope).items()}, scope)


def reduce_partition(scope: PassScope, rows: Tables) -> Tables:
    """Return the partial results of the shuffled rows of a partition."""
    return _in_groups(reduce_messages(rows, scope) | reduce_apps(rows, scope), scope)


def _in_groups(tables: Tables, scope: PassScope) -> Tables:
    """Merge the results of the topics of each group, before they leave the worker."""
    if scope.group_of:
        topics, groups = (pa.array(keys, pa.int64()) for keys in (list(scope.group_of), list(scope.group_of.values())))
        for name in tables.keys() & _BY_TOPIC:
            rows = tables[name]
            keys = pc.coalesce(groups.take(pc.index_in(rows["topic_id"], topics)), rows["topic_id"])
            tables[name] = remerged(with_columns(rows, topic_id=keys), rows)
    return tables
