"""The newest list of backlogs of each node (docs/spec/trace.md)."""

from typing import get_args

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.kernels.partials import among, lowest, numbers, where
from dep2p.spark_analytics.kernels.scope import PassScope, is_kind
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.traces.schema import BACKLOGS, BACKLOGS_MAX, BacklogState


def newest_backlogs(split: SilverSplit, scope: PassScope, snapshots: pa.Table) -> pa.Table:
    """Return so many of each node's newest entries that they include its last list, and the event that begins it.

    ``snapshots``: the split's part ``node``. A list from before a selected time still holds during that time.
    """
    has_lists = among(snapshots, "reason", [BACKLOGS]).any() or _is_entry(snapshots).any()
    rows = scope.read(
        split if has_lists else split.emptied(), "node", "run seq reason count duration_us name realm_id topic"
    )
    keep = is_kind(rows, "depths") & (_is_entry(rows) | among(rows, "reason", [BACKLOGS]))
    rows = where(rows, keep if scope.window is None else keep & (numbers(rows, "t") < scope.window[1]))
    found = {
        "rank": -numbers(rows, "t"),
        **{name: rows[name] for name in ("node_id", "run", "seq", "peer_id", "realm_id")},
        "state": rows["reason"],
        **{name: rows[name].cast(pa.string()).fill_null("") for name in ("topic", "name")},
        "messages": numbers(rows, "count"),
        "since_t": numbers(rows, "t") - numbers(rows, "duration_us"),
    }
    return lowest(pa.table(found), BACKLOGS_MAX + 1, per="node_id")


def _is_entry(rows: pa.Table) -> np.ndarray:
    return among(rows, "reason", get_args(BacklogState))
