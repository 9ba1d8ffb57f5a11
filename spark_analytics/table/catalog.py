"""What a query needs to know before it reads events: clocks, names, runs and subscriptions.

All of it comes from the surveys that are stored with the table, so a query for one day reads no other day's events.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
import pandas as pd

from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.kernels.absences import Returns, returns_of
from dep2p.spark_analytics.kernels.due import NO_GROUP, last_covered
from dep2p.spark_analytics.kernels.intervals import expanded
from dep2p.spark_analytics.kernels.scope import SPREAD_US_MAX
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, NothingToAnalyse, RunningSurvey, surveyed
from dep2p.spark_analytics.metrics.outages import outage_spans
from dep2p.spark_analytics.metrics.readers import recording_nodes
from dep2p.spark_analytics.metrics.runs import by_common_clock, columns_of
from dep2p.spark_analytics.metrics.topics import realm_labels

Rows = Sequence[tuple[int | float | str | None, ...]]

NODES_DDL = "node_id BIGINT, node STRING, node_name STRING"
CLOCKS_DDL = (
    "node_id BIGINT, run BIGINT, seq BIGINT, at_us BIGINT, ahead_us BIGINT, drift DOUBLE, "
    "end_run BIGINT, end_seq BIGINT"
)
RUNS_DDL = "node_id BIGINT, run BIGINT, last_t BIGINT"
ROUTES_DDL = "topic_ids STRING, realm_key BIGINT, id BIGINT, slot_us BIGINT"
"""A name or pattern that has readers, and the keys of its topics, with commas between them."""
DUE_DDL = "route_id BIGINT, slot BIGINT, node_id BIGINT, begin_t BIGINT, ready_t BIGINT, end_t BIGINT, group BIGINT"
HOLES_DDL = "node BIGINT, begin BIGINT, running_t BIGINT, end BIGINT"
RETURNS_DDL = "node_id BIGINT, slot BIGINT, before_t BIGINT, t BIGINT"
"""Each time that a node came back, for each slot since the time before."""
_LAST = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Catalog:
    """Small tables, with the columns of the ``…_DDL`` constants. Times are µs by the corrected clocks.

    ``realms``: names by id. ``copied_files``: keys of trace files whose events are in another file, too.
    ``ahead_us``: the least and the most that any clock is ahead. ``span_us``: the first and the last event.
    """

    nodes: Rows = ()
    clocks: Rows = ()
    runs: Rows = ()
    routes: Rows = ()
    due: Rows = ()
    holes: Rows = ()
    returns: tuple[Rows, Rows] = ((), ())
    """Those of publishers, and those of readers."""
    returns_slot_us: int = 1
    realms: dict[str, str] = field(default_factory=dict[str, str])
    recording: Sequence[int] = ()
    copied_files: Sequence[int] = ()
    ahead_us: tuple[int, int] = (0, 0)
    span_us: tuple[int, int] = (0, T_END_US)
    has_groups: bool = False
    has_overnight_outage: bool = False
    """Whether a backlog may have been delivered on a later date than that of its publishes."""


def catalog_of(
    engine: AnalysisEngine, places: Sequence[str], options: AnalysisOptions, earlier: RunningSurvey | None = None
) -> Catalog:
    """Return the catalog of these places of silver; an empty one when they have no events."""
    try:
        survey = surveyed(engine, places, options, earlier, keeps_strays=True)
    except NothingToAnalyse:
        return Catalog()
    tables, found = survey.raw | survey.timeline, survey.found
    keys = np.union1d(tables["runs"]["node_id"], tables["peer_names"]["peer_id"]).tolist()
    nodes = [(key, survey.names.get(key, f"#{key}")) for key in keys]
    clocks = [
        (node, *piece, *end[:2])
        for node, pieces in survey.clocks.items()
        for piece, end in pairwise([*pieces, (_LAST, _LAST)])
    ]
    topics = tables["message_topics"][["topic_id", "realm_id"]]
    keyed = survey.topics.keyed(topics).assign(name_id=topics["topic_id"])
    labels, raw = realm_labels(tables["realms"]), tables["stretches"]
    ahead = np.concatenate(
        [
            raw[t] - by_common_clock(raw, survey.clocks, t, seq)[t]
            for t, seq in (("first_t", "first_seq"), ("last_t", "last_seq"))
        ]
    )
    outages = tables["outages"].query("is_over")
    is_overnight = outages["begin"] // DAY_US < outages["end"] // DAY_US
    routes = keyed.merge(tables["routes"], on="topic_id")
    spans = tables["reader_spans"]
    spans = _in_slots(spans[spans["route_id"].isin(routes["route_id"])], found.last_t, found.settle_us)
    routes = routes.merge(spans[["route_id", "slot_us"]].drop_duplicates()).groupby(["realm_id", "route_id", "slot_us"])
    publishers, readers = returns_of(
        outage_spans(tables["outages"]), *columns_of(tables["reader_spans"], "node_id begin")
    )
    # This length of a slot at most doubles the rows.
    slot_us = (found.last_t - found.first_t) * len(np.unique(readers.node)) // max(1, len(readers.node)) + 1
    span_us = found.first_t, found.last_t
    return Catalog(
        returns=(_returns_in_slots(publishers, span_us, slot_us), _returns_in_slots(readers, span_us, slot_us)),
        returns_slot_us=slot_us,
        nodes=[(key, node, found.names.get(node, node)) for key, node in nodes],
        clocks=clocks,
        runs=_rows(tables["runs"], "node_id run last_t"),
        routes=[(",".join(map(str, topics)), *map(int, route)) for route, topics in routes["name_id"]],
        due=_rows(spans, "route_id slot node_id begin ready end group"),
        holes=_rows(tables["holes"], "node_id begin running_t end"),
        realms={row.realm: labels[row.realm_id] for row in tables["realms"].itertuples()},
        recording=recording_nodes(tables["runs"]),
        copied_files=survey.excluded,
        ahead_us=(int(ahead.min()), int(ahead.max())),
        span_us=span_us,
        has_groups=bool((spans["group"] != NO_GROUP).any()),
        has_overnight_outage=bool((is_overnight & (outages["end"] - outages["begin"] > SPREAD_US_MAX)).any()),
    )


def _in_slots(spans: pd.DataFrame, last_t: int, settle_us: int) -> pd.DataFrame:
    """Repeat each span for the slots of time that it covers, so that a join tries only the spans near a publish.

    A slot is as long as the mean span of its route, which at most triples the rows.
    """
    spans = spans.assign(last=last_covered(spans["end"], settle_us).clip(upper=last_t))
    spans = spans[spans["begin"] <= spans["last"]].reset_index(drop=True)
    mean_us = (spans["last"] - spans["begin"]).groupby(spans["route_id"]).transform("mean")
    spans = spans.assign(slot_us=mean_us.astype("int64") + 1)
    begin, last, slot_us = columns_of(spans, "begin last slot_us")
    row, slot = expanded(begin // slot_us, last // slot_us + 1)
    return spans.iloc[row].assign(slot=slot)


def _returns_in_slots(returns: Returns, span_us: tuple[int, int], slot_us: int) -> Rows:
    """Return rows of `RETURNS_DDL`. A publish matches at most one of a node's: that of its next return."""
    rows = pd.DataFrame({"node_id": returns.node, "t": returns.t}).drop_duplicates()
    rows = rows[(rows["t"] > span_us[0]) & (rows["t"] <= span_us[1])]
    rows = rows.assign(before_t=rows.groupby("node_id")["t"].shift(fill_value=span_us[0]))
    before_t, t = columns_of(rows, "before_t t")
    row, slot = expanded(before_t // slot_us, t // slot_us + 1)
    return _rows(rows.iloc[row].assign(slot=slot), "node_id slot before_t t")


def _rows(table: pd.DataFrame, columns: str) -> Rows:
    return [tuple(row) for row in table[columns.split()].drop_duplicates().to_numpy(dtype=np.int64).tolist()]
