"""The tables of numbers on the page of a report."""

from typing import Final

from dep2p.spark_analytics.durations import duration_text, ms_text, us_text
from dep2p.spark_analytics.findings.backlogs import reader_label
from dep2p.spark_analytics.findings.model import clock_time
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures, SlowJobFigures
from dep2p.spark_analytics.metrics.message_ids import printed_id
from dep2p.spark_analytics.metrics.workers import worker_rows
from dep2p.spark_analytics.report.document import html_table

_ROWS: Final = 30
_NODES: Final = 15
_ROUTERS: Final = 4


def all_tables(found: Analysis, figures: Figures) -> list[str]:
    """The HTML of each table that has rows."""
    made = (
        _topics(figures),
        _meshes(figures),
        _rpcs(figures),
        _reliable(found),
        _waits(figures),
        _queues(found, figures),
        _workers(found, figures),
        _batches(found, figures),
        _sessions(figures),
        _pushes(figures),
        _streams(figures),
        _notifies(figures),
        _suspects(found),
        _poorest_nodes(found),
        _senders(found),
        _worst_messages(found, figures),
    )
    return [text for text in made if text]


def share_text(value: float | None) -> str:
    """``99.987%`` near the whole, ``12.3%`` elsewhere."""
    return "–" if value is None else f"{value:.3%}" if value > 0.99 and value < 1 else f"{value:.1%}"


def _topics(figures: Figures) -> str:
    estimated = (
        {each["topic"]: each["count"] for each in figures["estimated"]["topics"]} if figures["estimated"] else {}
    )
    rows = [
        (
            topic["topic"],
            f"{topic['messages']:,}" + (f" (≈ {estimated[topic['topic']]:,})" if estimated else ""),
            f"{topic['deliveries']:,}",
            f"{topic['local_deliveries']:,}",
            share_text(topic["reliability"]),
            *(ms_text((topic["latency_ms"] or {}).get(name)) for name in ("p50", "p90", "p99", "max")),
            _number(topic["hops_mean"]),
            _number(topic["duplicates_per_delivery"]),
            _number(topic["rmr"]),
            share_text(topic["iwant_recovered"]),
        )
        for topic in figures["topics"][:_ROWS]
    ]
    counts = ("messages", "deliveries", "to own programs", "delivered")
    latency = ("p50", "p90", "p99", "max")
    heads = ("topic", *counts, *latency, "hops", "dup/deliv.", "RMR", "by IWANT")
    return html_table("Topics", heads, rows, len(figures["topics"]))


def routers(found: Analysis) -> str:
    """The HTML of the routers' parameters: a column for each set of them, the most common first."""
    sets = found.tables["routers"].groupby("name")["node"].agg(list)
    sets = sorted(sets.items(), key=lambda item: -len(item[1]))[:_ROUTERS]
    values = [dict(word.partition("=")[::2] for word in text.split()) for text, _ in sets]
    rows = [(name, *(each.get(name) for each in values)) for name in (values[0] if values else ())]
    heads = ["value"] if len(sets) == 1 else [found.labels(nodes) for _, nodes in sets]
    return html_table("Parameters of the router", ("name", *heads), rows)


def _meshes(figures: Figures) -> str:
    rows = [
        (
            topic["topic"],
            _number(topic["degree_mean"]),
            topic["degree_lowest"],
            topic["degree_highest"],
            share_text(topic["one_way"]),
            _number(topic["changes_per_node_minute"]),
            topic["islands_most"],
            f"{topic['snapshots_differing']:,} of {topic['snapshots']:,}",
        )
        for topic in figures["mesh"][:_ROWS]
    ]
    return html_table(
        "Meshes",
        ("topic", "degree", "lowest", "highest", "one-way", "changes/node/min", "parts", "snapshots that differ"),
        rows,
        len(figures["mesh"]),
    )


def _rpcs(figures: Figures) -> str:
    if not figures["rpcs"]:
        return ""
    rows = [(name.replace("_", " "), _number(value)) for name, value in figures["rpcs"].items()]
    return html_table("RPCs", ("what", "value"), rows)


def _reliable(found: Analysis) -> str:
    named = found.tables["delivery_names"].sort_values(["lost", "messages"], ascending=False)
    rows = [
        (
            found.reliable_label(row.realm_id, row.topic, row.name) or "not recorded",
            *(f"{count:,}" for count in (row.messages, row.acknowledged, row.lost)),
        )
        for row in named.head(_ROWS).itertuples()
    ]
    return html_table("Reliable messages", ("for", "sent", "acknowledged", "lost"), rows, len(named)) if rows else ""


def backlogs(found: Analysis, figures: Figures) -> str:
    """The HTML of what is not handled at the end."""
    states = {"absent": "out of reach", "unhandled": "connected", "behind": "falls behind", "hung": "hangs"}
    rows = [
        (
            found.label(each["peer"]) if each["peer"] else reader_label(each["topic"], each["name"]),
            states.get(each["state"], each["state"]),
            found.label(each["node"]),
            each["topic"] or each["name"],
            f"{each['messages']:,}",
            duration_text(each["age_s"]),
        )
        for each in figures["backlogs"][:_ROWS]
    ]
    heads = ("for", "state", "waiting at", "the oldest is of", "messages", "for how long")
    return html_table("Not handled yet", heads, rows, int((found.tables["backlogs"]["state"] != "dying").sum()))


def _waits(figures: Figures) -> str:
    rows = [
        (topic["topic"], f"{topic['waited_deliveries']:,}", ms_text(topic["longest_wait_ms"]))
        for topic in figures["topics"]
        if topic["waited_deliveries"]
    ]
    title = "Deliveries that waited for an absent member or program, and count for no latency"
    return html_table(title, ("topic", "deliveries", "longest wait"), rows[:_ROWS], len(rows))


def _workers(found: Analysis, figures: Figures) -> str:
    rows = [
        (
            each["name"] or f"{each['queue']}/{each['channel']}",
            found.label(each["node"]),
            *(f"{each['finished']:,}", f"{each['failed']:,}"),
            *(ms_text(each["typical_ms"]), ms_text(each["longest_ms"])),
        )
        for each in figures["workers"]
    ]
    heads = ("channel or service", "member", "finished", "failed", "typical time", "longest")
    return html_table("Workers", heads, rows, len(worker_rows(found.tables["work"]))) if rows else ""


def _batches(found: Analysis, figures: Figures) -> str:
    def slowest(job: SlowJobFigures) -> str:
        return f"#{job['job']} {ms_text(job['service_ms'])}" + f" at {found.label(job['node'])}" * bool(job["node"])

    rows = [
        (
            each["name"].partition("@")[0],
            each["queue"],
            f"{each['finished']:,} of {each['jobs']:,}",
            ms_text(each["duration_ms"]),
            ", ".join(map(slowest, each["slowest"])),
        )
        for each in figures["batches"][:_ROWS]
    ]
    heads = ("batch", "queue", "finished", "duration", "slowest jobs")
    return html_table("Batches", heads, rows, len(found.tables["batches"]))


def _queues(found: Analysis, figures: Figures) -> str:
    if not figures["queues"]:
        return ""
    rows = [
        (
            *(queue["queue"], queue["channel"] or None, found.label(queue["broker"])),
            *(f"{count:,}" for count in (queue["published"], queue["waiting"], queue["finished"])),
            share_text(queue["redelivered_share"]),
            *(queue["dead"], queue["order_violations"]),
            ms_text((queue["wait_ms"] or {}).get("p50")),
            ms_text((queue["service_ms"] or {}).get("p50")),
        )
        for queue in figures["queues"][:_ROWS]
    ]
    counts = ("broker", "published", "waiting", "finished", "redelivered", "dead", "order violations")
    return html_table("Queues", ("queue", "channel", *counts, "wait p50", "service p50"), rows, len(figures["queues"]))


def _sessions(figures: Figures) -> str:
    if not figures["sessions"]:
        return ""
    rows = [(state, f"{each['times']:,}", f"{each['items']:,}") for state, each in figures["sessions"].items()]
    return html_table("Sessions", ("what", "times", "pushes"), rows)


def _pushes(figures: Figures) -> str:
    taken = figures["pushes"]["latency_ms"]
    if not taken:
        return ""
    row = (f"{taken['n']:,}", *(ms_text(taken[name]) for name in ("p50", "p90", "p99")))
    return html_table("Pushes, from sending to receipt", ("pushes", "p50", "p90", "p99"), [row])


def _streams(figures: Figures) -> str:
    if not figures["streams"]:
        return ""
    rows = [
        (
            *(each["name"], each["side"], each["state"], f"{each['streams']:,}"),
            *(f"{each['bytes_in']:,}", f"{each['bytes_out']:,}", ms_text(each["mean_us"] / 1000)),
        )
        for each in figures["streams"][:_ROWS]
    ]
    return html_table(
        "Streams",
        ("name", "side", "state", "streams", "bytes in", "bytes out", "mean time"),
        rows,
        len(figures["streams"]),
    )


def _notifies(figures: Figures) -> str:
    rows = [
        (each["name"], each["side"], each["outcome"], f"{each['notifies']:,}", f"{each['bytes']:,}")
        for each in figures["notifies"]
    ]
    return (
        html_table("Notifies", ("name", "side", "outcome", "notifies", "bytes"), rows[:_ROWS], len(rows))
        if rows
        else ""
    )


def _suspects(found: Analysis) -> str:
    named = found.tables["suspects"]
    rows = [(found.label(row.peer), row.act, row.evidence) for row in named.head(_NODES).itertuples()]
    return html_table("Attackers", ("peer", "act", "evidence"), rows, len(named)) if rows else ""


def _worst_messages(found: Analysis, figures: Figures) -> str:
    rows = [
        (
            printed_id(row.msg),
            row.topic,
            clock_time(row.t0),
            f"{row.reached:,} of {row.eligible:,}",
            ms_text(row.last_us / 1000 if row.last_us >= 0 else None),
        )
        for row in found.tables["spread"].dropna(subset="msg").head(10).itertuples()
    ]
    heads = ("id, for dep2p trace why", "topic", "published", "reached", "last after")
    return (
        html_table("Messages that fared worst", heads, rows, sum(topic["messages"] for topic in figures["topics"]))
        if rows
        else ""
    )


def _poorest_nodes(found: Analysis) -> str:
    nodes = found.tables["node_coverage"].groupby("node")[["eligible", "reached", "late_sum"]].sum()
    nodes = nodes[nodes["eligible"] > 0]
    order = (nodes["reached"] / nodes["eligible"]).sort_values(kind="stable").index[:_NODES]
    rows = [
        (
            found.label(node),
            f"{int(nodes.eligible[node]):,}",
            share_text(nodes.reached[node] / nodes.eligible[node]),
            us_text(nodes.late_sum[node] / max(1, nodes.reached[node])),
        )
        for node in order
    ]
    return html_table("Nodes that miss most", ("node", "due", "got", "later than the median by"), rows, len(nodes))


def _senders(found: Analysis) -> str:
    """The peers that brought most messages first: what a single node can tell about the network."""
    peers = found.tables["copies"].groupby("peer")[["firsts", "duplicates", "rejects"]].sum()
    rows = [
        (found.label(peer), *(f"{count:,}" for count in counts))
        for peer, *counts in peers.nlargest(_NODES, "firsts").itertuples()
    ]
    return html_table("Peers that sent most", ("peer", "first copies", "duplicates", "rejected"), rows, len(peers))


def _number(value: object) -> str:
    if value is None:
        return "–"
    return f"{value:,}" if isinstance(value, int) else f"{value:.3f}"
