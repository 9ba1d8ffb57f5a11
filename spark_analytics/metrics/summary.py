"""From tables to the figures of a run, topic by topic and in total: what JSON output and `compare` work on."""

import math

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.screen import OUTLIER
from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.delivery_trees import quantile_of
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import (
    AppFigures,
    BacklogFigures,
    DeliveryFigures,
    DepthFigures,
    Estimate,
    EstimateName,
    Estimates,
    Figures,
    Histogram,
    InputFigures,
    MeshFigures,
    QueueFigures,
    RequestFigures,
    RpcFigures,
    TopicFigures,
)
from dep2p.spark_analytics.metrics.workers import batch_figures, channel_counts, worker_figures

LISTED_MAX = 100
"""Depths, round trips, workers, batches and backlogs in the summary; the tables have all."""
SCHEMA = 1
"""Version of the JSON that `summary` gives."""
_CHANNEL = ["namespace", "queue", "channel", "broker"]
_Columns = dict[str, np.ndarray]


def ratio(part: float, whole: float) -> float | None:
    """``part / whole``, or None when there is nothing."""
    return round(part / whole, 6) if whole else None


def histogram(table: pd.DataFrame | _Columns, value: str, count: str) -> Histogram | None:
    """n, p50, p90, p99 and max of a histogram in µs, as ms; None when it is empty."""
    if not len(table) or not table[count].sum():
        return None
    values, counts = np.asarray(table[value]), np.asarray(table[count])
    quantiles = {f"p{share}": quantile_of(values, counts, share / 100) / 1000 for share in (50, 90, 99)}
    return {"n": int(counts.sum()), **quantiles, "max": float(values.max()) / 1000}


def has_rpcs(found: Analysis) -> bool:
    """Whether nodes traced their RPCs. Those that were dropped are in every trace."""
    return bool((found.tables["rpcs"]["k"] != KIND_CODES["drop_rpc"]).any())


class _ByTopic:
    """Gives the rows of one topic at a time, as arrays. A DataFrame for each of a fleet's topics would take seconds."""

    def __init__(self, table: pd.DataFrame) -> None:
        self._columns = {name: values.to_numpy() for name, values in table.items()}
        numbers, self.topics = pd.factorize(table["topic"])
        self._order = np.argsort(numbers, kind="stable")
        self._starts = np.searchsorted(numbers[self._order], np.arange(len(self.topics) + 1))

    def __getitem__(self, topic: str) -> _Columns:
        if topic not in self.topics:
            return _rows(self._columns, slice(0))
        number = self.topics.get_loc(topic)
        return _rows(self._columns, self._order[self._starts[number] : self._starts[number + 1]])


def _rows(columns: _Columns, at: np.ndarray | slice) -> _Columns:
    return {name: values[at] for name, values in columns.items()}


def topic_figures(found: Analysis) -> list[TopicFigures]:
    """One object for each topic, those with most deliveries first."""
    tables = found.tables
    summed = ["publishes", "firsts", "local", "duplicates", "rejects", "duplicate_bytes"]
    copies = tables["copies"].groupby("topic")[summed].sum()
    recovered = dict(tables["recovered"].itertuples(index=False, name=None))
    realms = dict(tables["topic_realms"].itertuples(index=False, name=None))
    spread_of, coverage_of, validation_of, latency_of, hops_of = (
        _ByTopic(tables[name]) for name in ("topic_sums", "coverage", "validation", "latency", "hops")
    )
    knows_rpcs = has_rpcs(found)
    figures: list[TopicFigures] = []
    for topic, row in copies.sort_values("firsts", ascending=False, kind="stable").to_dict("index").items():
        spread, coverage = spread_of[topic], coverage_of[topic]
        known = _rows(spread, spread["published"] == 1)
        messages, published = int(spread["messages"].sum()), int(known["messages"].sum())
        delivered = int((known["delivered"] - known["forwarded"] - known["waited"]).sum())
        latency = histogram(latency_of[topic], "latency_us", "deliveries")
        if latency is not None:
            latency |= {
                "max": int(known["last_us"].max()) / 1000,
                "mean": int(known["latency_sum"].sum()) / delivered / 1000,
            }
        reachable = _rows(hops_of[topic], hops_of[topic]["hops"] > 0)
        counted = int(reachable["deliveries"].sum())
        receivers = int(spread["delivered"].sum()) + published
        figures.append(
            {
                "topic": topic,
                "realm": realms.get(topic),
                "messages": messages,
                "published_untraced": messages - published,
                "local_deliveries": int(row["local"]),
                "deliveries": int((spread["delivered"] - spread["forwarded"] + spread["acknowledged"]).sum()),
                "expected": int(known["eligible"].sum()),
                "reliability": ratio(int(known["reached"].sum()), int(known["eligible"].sum())),
                "missing_deliveries": int((known["eligible"] - known["reached"]).sum()),
                "waiting_deliveries": int(known["waiting"].sum()),
                "waited_deliveries": int(known["waited"].sum()),
                "longest_wait_ms": int(known["wait_us"].max()) / 1000 if known["waited"].any() else None,
                "unknown_deliveries": int(known["unknown"].sum()),
                "inferred_deliveries": int(known["acknowledged"].sum()),
                "dropped_by_subscribers": int(known["discarded"].sum()),
                "repeated_deliveries": int(spread["repeated"].sum()),
                "worst_message": _worst(known),
                "latency_ms": latency,
                "coverage_ms": {name: _coverage(coverage, name) for name in ("t50", "t90", "t99", "t100")},
                "hops_mean": ratio(int((reachable["hops"] * reachable["deliveries"]).sum()), counted),
                "hops_max": int(reachable["hops"].max()) if counted else None,
                "hops_unknown": int(spread["unreached"].sum()),
                "last_delivery_hops_mean": ratio(int(known["last_hops"].sum()), int(known["with_last_hops"].sum())),
                "branching": ratio(int(spread["delivered"].sum()), int(spread["parents"].sum())),
                "duplicates_per_delivery": ratio(int(row["duplicates"]), int(spread["delivered"].sum())),
                "rmr": _rmr(int(spread["delivered"].sum() + row["duplicates"]), receivers, published),
                "iwant_recovered": ratio(int(recovered.get(topic, 0)), int(spread["delivered"].sum()))
                if knows_rpcs
                else None,
                "validation_ms": histogram(validation_of[topic], "time_us", "messages"),
                "rejects": int(row["rejects"]),
                "duplicate_bytes": int(row["duplicate_bytes"]),
            }
        )
    return figures


def _rmr(copies: int, receivers: int, messages: int) -> float | None:
    """Plumtree's relative message redundancy: copies / (nodes that have the message − 1) − 1, over all messages."""
    return round(copies / (receivers - messages) - 1, 6) if receivers > messages else None


def _worst(known: _Columns) -> float | None:
    due = known["worst"][known["eligible"] > 0]
    return round(float(due.min()), 6) if len(due) else None


def _coverage(coverage: _Columns, name: str) -> float | None:
    """The median over messages of the time until the share had it; messages that never got there do not count."""
    at = coverage["share"] == name
    return quantile_of(coverage["time_us"][at], coverage["messages"][at], 0.5) / 1000 if at.any() else None


def rpc_figures(found: Analysis) -> RpcFigures | None:
    """Control overhead, IHAVE and IWANT, drops; None without RPC events."""
    rpcs = found.tables["rpcs"]
    if not len(rpcs):
        return None
    sums = rpcs.drop(columns=["node", "peer"]).groupby("k").sum().to_dict("index")
    empty = dict.fromkeys(rpcs.columns, 0)
    received, sent, dropped = (sums.get(k, empty) for k in (6, 7, 8))
    idontwant = found.tables["idontwant"]
    return {
        "sent": int(sent["rpcs"]),
        "received": int(received["rpcs"]),
        "dropped": int(dropped["rpcs"]),
        # A trace may hold dropped RPCs only: then the number of sent ones is unknown.
        "drop_ratio": ratio(dropped["rpcs"], dropped["rpcs"] + sent["rpcs"]) if sent["rpcs"] else None,
        "message_bytes": int(sent["message_bytes"]),
        "control_bytes": int(sent["control_bytes"]),
        # libp2p's tracers record no sizes of messages.
        "control_overhead": ratio(sent["control_bytes"], sent["control_bytes"] + sent["message_bytes"])
        if sent["message_bytes"] or not sent["messages"]
        else None,
        "ihave_ids": int(sent["ihave"]),
        "iwant_ids": int(sent["iwant"]),
        "iwant_per_ihave": ratio(sent["iwant"], sent["ihave"]),
        "idontwant_sent": int(idontwant["sent"].sum()) if len(idontwant) else 0,
        "idontwant_answered": int(idontwant["answered"].sum()) if len(idontwant) else 0,
        "idontwant_obeyed": ratio(int((idontwant["sent"] - idontwant["answered"]).sum()), int(idontwant["sent"].sum()))
        if len(idontwant)
        else None,
        "late_copies": int(idontwant["late_copies"].sum()) if len(idontwant) else 0,
    }


def mesh_figures(found: Analysis) -> list[MeshFigures]:
    """The mesh of each topic: degree, one-way links, churn, islands, how long links last."""
    tables = found.tables
    minutes = max(1e-9, (found.last_t - found.first_t) / 60e6)
    others = [_ByTopic(tables[name]) for name in ("symmetry", "churn", "islands", "mesh_sessions", "mesh_snapshots")]
    figures: list[MeshFigures] = []
    degree_of = _ByTopic(tables["degree"])
    for topic in sorted(degree_of.topics):
        degree = degree_of[topic]
        sides, churn, parts, sessions, snapshots = (each[topic] for each in others)
        agrees = snapshots["agrees"]
        lengths = (sessions["end"] - sessions["begin"]) / 1e6
        figures.append(
            {
                "topic": topic,
                "degree_mean": round(float((degree["mean"] * degree["nodes"]).sum() / degree["nodes"].sum()), 6),
                "degree_lowest": int(degree["lowest"].min()),
                "degree_highest": int(degree["highest"].max()),
                "one_way": ratio(int(sides["one_way"].sum()), int(sides["links"].sum())),
                "changes_per_node_minute": round(
                    float((churn["grafts"] + churn["prunes"]).sum() / max(1, len(churn["topic"])) / minutes), 6
                ),
                "session_s": {f"p{q}": float(np.quantile(lengths, q / 100)) for q in (10, 50, 90)}
                if len(lengths)
                else None,
                "snapshots": len(agrees),
                "snapshots_differing": int((~agrees).sum()),
                "islands_most": int(parts["parts"].max()) if len(parts["topic"]) else None,
            }
        )
    return figures


def app_figures(found: Analysis) -> AppFigures:
    """Reliable delivery, queues, requests, streams and sessions."""
    tables = found.tables
    delivery = _delivery_figures(found)
    waiting = tables["backlogs"][tables["backlogs"]["state"] != "dying"]  # its count is that of its deaths
    rest: AppFigures = {
        "queues": _queue_figures(found),
        "workers": worker_figures(tables["work"], LISTED_MAX),
        "batches": batch_figures(tables["batches"], tables["batch_jobs"], LISTED_MAX),
        "backlogs": [
            BacklogFigures(
                node=row.node,
                peer=row.peer if isinstance(row.peer, str) else None,
                topic=row.topic,
                name=row.name,
                state=row.state,
                messages=int(row.messages),
                age_s=round((found.last_t - int(row.since_t)) / 1e6, 1),
            )
            for row in waiting.head(LISTED_MAX).itertuples()
        ],
        "unhandled_messages": int(waiting["messages"].sum()),
        "requests": [
            RequestFigures(
                name=name,
                side=side,
                requests=int(rows["requests"].sum()),
                failed=int(rows[rows["outcome"] != "ok"]["requests"].sum()),
                duration_ms=histogram(rows[rows["outcome"] == "ok"], "duration_us", "requests"),
            )
            for (name, side), rows in tables["requests"].groupby(["name", "side"])
        ],
        "streams": [row._asdict() for row in tables["streams"].fillna({"mean_us": 0}).itertuples(index=False)],
        "notifies": [row._asdict() for row in tables["notifies"].itertuples(index=False)],
        "pushes": {"latency_ms": histogram(tables["push_latency"], "latency_us", "pushes")},
        "sessions": {
            state: {"times": int(rows["times"].sum()), "items": int(rows["items"].sum())}
            for state, rows in tables["session_changes"].groupby("state")
        },
    }
    return rest if delivery is None else {"delivery": delivery, **rest}


def _delivery_figures(found: Analysis) -> DeliveryFigures | None:
    delivery, arrival = found.tables["delivery"], found.tables["arrival"]
    if not len(delivery):
        return None
    sums = delivery.drop(columns=["node", "peer"]).sum()
    return DeliveryFigures(
        messages=int(sums["messages"]),
        acknowledged=int(sums["acknowledged"]),
        lost=int(sums["lost"]),
        failed=int(sums["failed"]),
        expired=int(sums["expired"]),
        dropped=int(sums["dropped"]),
        under_way=int(sums["under_way"]),
        retries=int(sums["retries"]),
        retried=int(sums["retried"]),
        ack_ms=histogram(found.tables["ack_latency"], "latency_us", "messages"),
        loss=ratio(int(sums["lost"]), int(sums["messages"])),
        received=int(arrival["received"].sum()),
        repeated=int(arrival["repeated"].sum()),
        reordered=int(arrival["reordered"].sum()),
    )


def _queue_figures(found: Analysis) -> list[QueueFigures]:
    tables = found.tables
    if not len(tables["queue_steps"]):
        return []
    violations = tables["order_violations"].set_index(_CHANNEL)["violations"].to_dict()
    times = dict(iter(tables["queue_times"].groupby([*_CHANNEL, "what"])))
    rows = channel_counts(tables, found.last_t).merge(tables["queues"], "left", on=_CHANNEL).fillna(0)
    rows = rows.astype(dict.fromkeys(tables["queues"].columns.drop(_CHANNEL), "int64"))
    figures: list[QueueFigures] = []
    for row in rows.itertuples(index=False):
        key = (row.namespace, row.queue, row.channel, row.broker)
        wait, service = (times.get((*key, what), {}) for what in ("wait", "service"))
        figures.append(
            QueueFigures(
                namespace=row.namespace,
                queue=row.queue,
                channel=row.channel,
                broker=row.broker,
                published=row.published,
                waiting=row.waiting,
                messages=row.messages,
                finished=row.finished,
                redelivered=row.redelivered,
                hand_outs=row.hand_outs,
                timeouts=row.timeouts,
                requeues=row.requeues,
                dead=row.dead,
                expired=row.expired,
                rejected=row.rejected,
                redelivered_share=ratio(row.redelivered, row.messages),
                wait_ms=histogram(wait, "time_us", "messages"),
                service_ms=histogram(service, "time_us", "messages"),
                order_violations=int(violations.get(key, 0)),
            )
        )
    return figures


def estimate(count: int, share: float) -> Estimate:
    """How many there are in all when ``count`` were kept, each with the probability ``share``; 95 % of the time within
    ``error`` of that, if they were kept independently of each other.
    """
    return {"count": round(count / share), "error": round(1.96 * math.sqrt(count * (1 - share)) / share)}


def estimates(found: Analysis, topics: list[TopicFigures], apps: AppFigures) -> Estimates | None:
    """Estimates from a sample; None when all was traced, or not the same share everywhere."""
    samples = found.tables["samples"]
    if len(samples) != 1 or samples["share"].iloc[0] >= 1:
        return None
    share = float(samples["share"].iloc[0])
    result: Estimates = {
        "share": share,
        "topics": [{"topic": topic["topic"], **estimate(topic["messages"], share)} for topic in topics],
    }
    messages: dict[EstimateName, int] = {
        "messages": sum(topic["messages"] for topic in topics),
        "reliable_messages": apps["delivery"]["messages"] if "delivery" in apps else 0,
        "queued_messages": sum(queue["messages"] for queue in apps["queues"]),
    }
    # Copies of a message are kept or left out together: how far off their counts are depends on how they spread.
    copies: dict[EstimateName, int] = {
        "deliveries": sum(topic["deliveries"] for topic in topics),
        "duplicates": int(found.tables["copies"]["duplicates"].sum()),
    }
    for name, count in messages.items():
        if count:
            result[name] = estimate(count, share)
    for name, count in copies.items():
        if count:
            result[name] = {"count": round(count / share)}
    return result


def depth_figures(found: Analysis) -> list[DepthFigures]:
    """The places where most messages waited."""
    places = found.tables["depths"].groupby(["node", "name"], as_index=False)
    rows = places.agg(items_max=("items", "max"), bytes_max=("bytes", "max"), items_last=("items", "last"))
    return [row._asdict() for row in rows.nlargest(LISTED_MAX, "items_max").itertuples(index=False)]


def input_figures(found: Analysis, topics: list[TopicFigures], rpcs: RpcFigures | None) -> InputFigures:
    """The account of the input: read, skipped, and not to be known from it."""
    tables = found.tables
    lines = tables["rejected_lines"]
    mended = lines["error"].str.startswith(OUTLIER) & ~lines["error"].str.endswith("left out")
    untraced = len({*tables["copies"]["peer"].dropna(), *tables["mesh_sessions"]["peer"]} - {*tables["runs"]["node"]})
    unpublished = sum(topic["published_untraced"] for topic in topics)
    heard = tables["gossip"][tables["gossip"]["k"] == KIND_CODES["recv_rpc"]]
    unlisted = len({*heard.loc[heard["listed"] < heard["ihave"], "peer"]} - {*tables["runs"]["node"]})
    blind = tables["observed"].loc[tables["observed"]["known_t"] < 0, "node"].nunique()
    hidden = sum(topic["unknown_deliveries"] for topic in topics)
    inferred = sum(topic["inferred_deliveries"] for topic in topics)
    unknown = {
        f"whether {hidden:,} deliveries arrived: their readers' traces have holes": hidden,
        f"the latency of {inferred:,} deliveries: only their acknowledgements are traced": inferred,
        "whether messages were delivered: none was due at a traced node": topics
        and not any(topic["expected"] for topic in topics),
        f"latency and loss of {unpublished:,} messages: their publishes are not in the trace": unpublished,
        f"what {untraced:,} peers received: they have no trace here": untraced,
        "gossip, floods of control messages and broken promises: the trace has no RPC": topics and not has_rpcs(found),
        f"whether {unlisted:,} peers censor their gossip: the trace lacks ids of their IHAVEs": unlisted,
        "the share of control bytes: messages have no sizes": rpcs
        and rpcs["sent"]
        and rpcs["control_overhead"] is None,
        "the meshes: no GRAFT is in the trace": topics and not len(tables["mesh_sessions"]),
        f"the realms of {', '.join(found.mixed_topics[:5])}: several have that topic, and nodes before 0.3.0 write no "
        "realm, so their messages are counted together": found.mixed_topics,
        f"the meshes of {blind:,} nodes after a file that is missing": blind,
        "which peers are attacking: that needs the whole trace, without a selection": bool(found.selection),
    }
    return {
        "files": found.files,
        "files_left_out": len(found.duplicate_sources) + len(found.stray_sources),
        "lines_left_out": int(lines.loc[~mended, "rows"].sum()),
        "outliers": int(lines.loc[mended, "rows"].sum()),
        "untraced_peers": untraced,
        "selection": str(found.selection),
        "unknown": [text for text, holds in unknown.items() if holds],
    }


def summary(found: Analysis) -> Figures:
    """All figures as one JSON object."""
    runs = found.tables["runs"]
    samples = found.tables["samples"]
    topics, apps, rpcs = topic_figures(found), app_figures(found), rpc_figures(found)
    slowest = found.tables["round_trips"].nlargest(LISTED_MAX, "p50_us")
    return {
        "schema": SCHEMA,
        "from_us": found.first_t,
        "to_us": found.last_t,
        "seconds": (found.last_t - found.first_t) / 1e6,
        "events": int(runs["events"].sum()),
        "nodes": int(runs["node"].nunique()),
        "runs": len(runs),
        "missing_events": int(runs["missing"].clip(lower=0).sum()),
        "sample": float(samples["share"].min()) if len(samples) else 1.0,
        "settle_s": found.settle_us / 1e6,
        "clocks_corrected": len(found.offsets),
        "topics": topics,
        "mesh": mesh_figures(found),
        "rpcs": rpcs,
        "input": input_figures(found, topics, rpcs),
        "depths": depth_figures(found),
        "round_trips": [
            {"peer": row.peer, "readings": row.readings, "p50_ms": row.p50_us / 1000, "p99_ms": row.p99_us / 1000}
            for row in slowest.itertuples()
        ],
        **apps,
        "findings": {},  # counted when they are made, from these figures
        "estimated": estimates(found, topics, apps),
    }
