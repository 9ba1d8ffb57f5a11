"""The plots of the page, section by section: (name, what it shows, SVG)."""

import math
from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.durations import ms_text, unit_of
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures
from dep2p.spark_analytics.metrics.mesh_samples import island_labels
from dep2p.spark_analytics.metrics.message_ids import printed_id
from dep2p.spark_analytics.report import svg
from dep2p.spark_analytics.report.svg import Band, Series, shown_of

_TOPICS: Final = 6
_CELLS: Final = 160
_TREE_NODES: Final = 400
_FRAMES: Final = 6
_GOOD: Final = ((178, 34, 34), (240, 196, 90), (34, 139, 84))
_HOT: Final = ((247, 247, 252), (98, 150, 220), (60, 60, 140), (190, 40, 90))


_SHOWN_FROM: Final = 0.001
"""The share at which curves begin: a single value near zero would stretch a logarithmic axis by decades."""


def _cdf(table: pd.DataFrame, value: str, count: str) -> list[tuple[float, float]]:
    grouped = table.groupby(value)[count].sum().sort_index()
    share = grouped.cumsum() / grouped.sum()
    points = [(float(x) / 1000, float(y)) for x, y in share.items()]
    points = [point for point in points if point[1] >= _SHOWN_FROM]
    if len(points) > 300:
        keep = np.unique(np.linspace(0, len(points) - 1, 300).astype(int))
        points = [points[n] for n in keep]
    return points


def _durations(what: str) -> svg.Axes:
    """The axes of a `_cdf` of durations."""
    return svg.Axes("time", f"share of {what}", y_range=(0, 1), log_x=True, x_text=svg.DurationAxis())


def time_axis(found: Analysis) -> svg.TimeAxis:
    """The axis of all plots over time: the whole trace, with its findings marked."""
    span_s = (found.last_t - found.first_t) / 1e6
    marks = [((t - found.first_t) / 1e6, text) for t, text in found.marks]
    return svg.TimeAxis(found.first_t / 1e6, span_s >= 7_200, span_s, marks)


def seconds_at(found: Analysis, bucket: float) -> float:
    return (bucket * found.bucket_us - found.first_t) / 1e6


def rates(found: Analysis, counts: dict[str, pd.Series], unit: str = "per second") -> str:
    """Plot counts by step as rates; "" without any."""
    buckets, per_s = range(found.first_t // found.bucket_us, found.last_t // found.bucket_us + 2), 1e6 / found.bucket_us
    lines = [
        Series(name, [(seconds_at(found, at), per_s * float(values.get(at, 0))) for at in buckets], steps=True)
        for name, values in counts.items()
    ]
    return svg.plot(lines, svg.Axes("UTC", unit, x_text=time_axis(found)))


def timeline(found: Analysis) -> list[tuple[str, str, str]]:
    """The plots that say when something happened: the traffic, and beside it the losses."""
    activity, coverage = found.tables["activity"].set_index("bucket"), found.tables["node_coverage"]
    missing = (coverage["eligible"] - coverage["reached"]).groupby(coverage["bucket"]).sum()
    traffic = {"published": activity["publish"], "delivered": activity["deliver"], "rejected": activity["reject"]}
    lost = {"deliveries missing": missing, "RPCs dropped": found.tables["drops"].groupby("bucket")["drops"].sum()}
    traffic, lost = ({name: values for name, values in each.items() if values.any()} for each in (traffic, lost))
    cards = [("Traffic", ", ".join(traffic), rates(found, traffic))]
    if traffic and not lost:
        return [*cards, ("Losses", "no delivery is missing", rates(found, {"deliveries missing": missing}))]
    return [*cards, ("Losses", ", ".join(lost), rates(found, lost))]


def propagation(found: Analysis, figures: Figures) -> list[tuple[str, str, str]]:
    tables = found.tables
    top = [topic["topic"] for topic in figures["topics"][:_TOPICS]]
    latency = tables["latency"]
    lines = [Series(topic, _cdf(latency[latency["topic"] == topic], "latency_us", "deliveries")) for topic in top]
    text = time_axis(found)
    coverage = tables["node_coverage"]
    due = coverage.groupby("bucket")[["eligible", "reached"]].sum()
    due = due[due["eligible"] > 0]
    mean = [(seconds_at(found, bucket), row.reached / row.eligible) for bucket, row in due.iterrows()]
    single = coverage[coverage["eligible"] > 0]
    shares = (single["reached"] / single["eligible"]).groupby(single["bucket"]).min()
    worst = [(seconds_at(found, bucket), float(value)) for bucket, value in shares.items()]
    hops = tables["hops"]
    by_hops = hops[hops["hops"] > 0].groupby("hops")["deliveries"].sum()
    return [
        (
            "Latency",
            "share of first deliveries within a time after the publish, by topic"
            + shown_of(_TOPICS, len(figures["topics"])),
            svg.plot(
                [line for line in lines if line.points],
                _durations("deliveries"),
            ),
        ),
        ("Latency over time", "percentiles of first deliveries, by publish time", _latency_steps(found)),
        (
            "Delivered",
            "share of expected deliveries, by publish time",
            svg.plot(
                [Series("all", mean), Series("worst node", worst)],
                svg.Axes("UTC", "share delivered", x_text=text, y_range=(0, 1.02)),
            ),
        ),
        (
            "Who got what, when",
            "one row per node, worst first; red marks messages that the node missed"
            + shown_of(_CELLS, single["node"].nunique()),
            _coverage_map(found),
        ),
        (
            "Hops",
            "from the publisher, along the path of first deliveries",
            svg.bars([(str(n), float(count)) for n, count in by_hops.items()], x_label="hops", y_label="deliveries"),
        ),
        ("Tree of a message", _tree_words(tables["tree"]), _tree_plot(found)),
        (
            "Delay between peers",
            "mean time from a peer's own receipt to the first delivery at the next, ms"
            + shown_of(_CELLS, len(_link_ends(tables["links"]))),
            _delay_map(found),
        ),
        ("Duplicates", "extra copies per first delivery", _duplicates(found)),
        (
            "Who is first",
            "share of first deliveries among all copies that a peer sends",
            _first_rates(found),
        ),
    ]


def _coverage_map(found: Analysis) -> str:
    coverage = found.tables["node_coverage"]
    coverage = coverage[coverage["eligible"] > 0]
    if not len(coverage):
        return ""
    share = (coverage["reached"] / coverage["eligible"]).rename("share")
    wide = pd.concat([coverage[["node", "bucket"]], share], axis=1).pivot(
        index="node", columns="bucket", values="share"
    )
    wide = wide.loc[wide.mean(axis=1).sort_values(kind="stable").index[:_CELLS]]
    full = wide.reindex(columns=range(found.first_t // found.bucket_us, found.last_t // found.bucket_us + 1))
    if full.shape[1] > 400:
        full = wide
    cells = [[None if math.isnan(value) else value for value in row] for row in full.to_numpy(dtype=float).tolist()]
    text = time_axis(found)
    ends = (text(seconds_at(found, full.columns[0])), text(seconds_at(found, full.columns[-1])))
    sums = coverage.groupby("node")[["reached", "eligible"]].sum().loc[full.index]
    rows = [(found.label(node), f"{found.label(node)}: {got:,} of {due:,}") for node, got, due in sums.itertuples()]
    return svg.heat_map(cells, svg.Scale(0, 1, _GOOD), x_label="UTC", y_label="node", x_ends=ends, rows=rows)


def _link_ends(links: pd.DataFrame) -> list[str]:
    """The receivers, the busiest first, and then the nodes that only send, such as a sensor."""
    ends = (links.groupby(end)["firsts"].sum().sort_values(ascending=False).index for end in ("receiver", "sender"))
    return list(dict.fromkeys(node for nodes in ends for node in nodes))


def _delay_map(found: Analysis) -> str:
    links = found.tables["links"]
    if not len(links):
        return ""
    nodes = sorted(_link_ends(links)[:_CELLS])
    place = {node: n for n, node in enumerate(nodes)}
    cells: list[list[float | None]] = [[None] * len(nodes) for _ in nodes]
    for row in links.itertuples(index=False):
        if row.sender in place and row.receiver in place:
            # The error between two clocks can exceed the delay of a fast link.
            cells[place[row.receiver]][place[row.sender]] = max(0.0, row.delay_sum / row.firsts / 1000)
    values = sorted(value for line in cells for value in line if value is not None)
    if not values:
        return ""
    high = values[min(len(values) - 1, int(len(values) * 0.98))]
    slowest = [max(((ms, n) for n, ms in enumerate(line) if ms is not None), default=None) for line in cells]
    tips = [
        "" if link is None else f": at most {ms_text(link[0])}, from {found.label(nodes[link[1]])}" for link in slowest
    ]
    rows = [(found.label(node), found.label(node) + tip) for node, tip in zip(nodes, tips, strict=True)]
    scale = svg.Scale(0, max(high, 0.001), _HOT)
    return svg.heat_map(cells, scale, x_label="from", y_label="to", rows=rows, columns=[label for label, _ in rows])


def _tree_words(tree: pd.DataFrame) -> str:
    if not len(tree):
        return "none was published in the trace"
    return (
        f"message {printed_id(tree['msg'].iloc[0])}: {len(tree) - 1} node{'s' * (len(tree) != 2)}; "
        "the slowest one unless another was requested" + shown_of(_TREE_NODES, len(tree))
    )


def _tree_plot(found: Analysis) -> str:
    shown, names = found.tables["tree"].head(_TREE_NODES), found.names
    shown = shown.assign(**{end: [names.get(node, node) for node in shown[end]] for end in ("node", "parent")})
    return svg.tree(
        [
            (row.node, row.parent if isinstance(row.parent, str) else None, int(row.hops), row.latency_us / 1000)
            for row in shown.itertuples(index=False)
        ]
    )


def _duplicates(found: Analysis) -> str:
    sums = found.tables["activity"].set_index("bucket")
    # A step with a few last deliveries has the duplicates of the step before.
    sums = sums[sums["deliver"] > sums["deliver"].median() / 10]
    points = [(seconds_at(found, step), row.duplicate / row.deliver) for step, row in sums.iterrows()]
    return svg.plot([Series("", points)], svg.Axes("UTC", "duplicates per delivery", x_text=time_axis(found)))


def _first_rates(found: Analysis) -> str:
    sums = found.tables["copies"].dropna(subset=["peer"]).groupby("peer")[["firsts", "duplicates"]].sum()
    sums = sums[sums["firsts"] + sums["duplicates"] > 0]
    if not len(sums):
        return ""
    rates = (sums["firsts"] / (sums["firsts"] + sums["duplicates"])).sort_values(ascending=False)
    step = max(1, len(rates) // 60)
    return svg.bars(
        [(found.label(peer), float(rate)) for peer, rate in rates.iloc[::step].items()],
        x_label="peers",
        y_label="share first",
    )


def meshes(found: Analysis) -> list[tuple[str, str, str]]:
    tables = found.tables
    degree = tables["degree"].sort_values("bucket")
    text = time_axis(found)
    top = degree.groupby("topic")["nodes"].max().sort_values(ascending=False).index[:_TOPICS]
    lines, bands = [], []
    for topic in top:
        rows = degree[degree["topic"] == topic]
        xs = [seconds_at(found, bucket + 1) for bucket in rows["bucket"]]
        lines.append(Series(str(topic), list(zip(xs, map(float, rows["mean"]), strict=True))))
        bands.append(
            Band(str(topic), list(zip(xs, map(float, rows["lowest"]), map(float, rows["highest"]), strict=True)))
        )
    sides = tables["symmetry"].groupby("bucket")[["links", "one_way"]].sum().sort_index()
    one_way = [
        (seconds_at(found, bucket + 1), row.one_way / row.links) for bucket, row in sides.iterrows() if row.links
    ]
    lengths = tables["mesh_sessions"]["end"] - tables["mesh_sessions"]["begin"]
    session = pd.DataFrame({"us": lengths.clip(lower=1_000).round(-3), "n": 1})
    scores = tables["score_spread"].sort_values("bucket")
    xs = [seconds_at(found, bucket) for bucket in scores["bucket"]]
    score_lines = [Series(name, list(zip(xs, map(float, scores[name]), strict=True))) for name in ("p50", "p10", "p90")]
    return [
        (
            "Degree",
            "mesh peers of subscribed nodes over time: mean, lowest and highest"
            + shown_of(_TOPICS, degree["topic"].nunique()),
            svg.plot(lines, svg.Axes("UTC", "mesh peers", x_text=text), bands=bands),
        ),
        *([_mesh_graph(found, top[0])] if len(top) and top[0] in set(tables["islands"]["topic"]) else []),
        (
            "One-way links",
            "mesh links that only one of two traced ends has",
            svg.plot([Series("", one_way)] if sides["one_way"].any() else [], svg.Axes("UTC", "share", x_text=text)),
        ),
        (
            "How long links last",
            "from GRAFT to PRUNE, open ones to the end of the trace",
            svg.plot(
                [Series("", _cdf(session, "us", "n"))] if len(session) else [],
                _durations("mesh links"),
            ),
        ),
        (
            "Scores",
            "that nodes give their peers, over time",
            svg.plot(score_lines if len(scores) else [], svg.Axes("UTC", "score", x_text=text, y_range=(None, None))),
        ),
    ]


def _mesh_graph(found: Analysis, topic: str) -> tuple[str, str, str]:
    links, steps = (found.tables[name][found.tables[name]["topic"] == topic] for name in ("mesh_sessions", "islands"))
    worst = int((steps["nodes"] - steps["largest"]).to_numpy().argmax())
    chosen = np.unique(np.linspace(0, len(steps) - 1, _FRAMES).round().astype(int))
    chosen[np.abs(chosen - worst).argmin()] = worst
    numbers, names = pd.factorize(pd.concat([links["node"], links["peer"]]), sort=True, use_na_sentinel=False)
    ends = numbers.reshape(2, -1)

    def graph(step: int) -> tuple[np.ndarray, np.ndarray]:
        t = (steps["bucket"].iloc[step] + 1) * found.bucket_us
        pairs = ends[:, ((links["begin"] <= t) & (t < links["end"])).to_numpy()]
        labels = island_labels(pairs[0], pairs[1], len(names))
        sizes = np.bincount(labels)
        is_suspect = names.isin(found.tables["suspects"]["peer"])
        return pairs, np.select([is_suspect, sizes[labels] == 1, labels != sizes.argmax()], [5, 6, 1], 0)

    # Nodes of one part stand together, so that a partition shows as a gap.
    order = np.argsort(graph(worst)[1], kind="stable")
    order = order[np.unique(np.linspace(0, len(order) - 1, _CELLS).round().astype(int))]
    place = np.full(len(names), -1)
    place[order] = np.arange(len(order))
    frames: list[svg.RingFrame] = []
    for step in chosen:
        pairs, colours = graph(step)
        drawn = {(min(pair), max(pair)) for pair in place[pairs].T.tolist() if min(pair) >= 0}
        caption = time_axis(found)(seconds_at(found, steps["bucket"].iloc[step] + 1))
        frames.append(svg.RingFrame(caption, colours[order].tolist(), sorted(drawn)))
    legend = (("largest part", 0), ("cut off", 1), ("attacker", 5), ("in no mesh", 6))
    words = f"nodes and links of {topic}, the time of the worst partition among them{shown_of(len(order), len(names))}"
    return "The mesh over time", words, svg.rings([found.label(name) for name in names[order]], frames, legend)


def _latency_steps(found: Analysis) -> str:
    steps = found.tables["latency_steps"]
    xs = [seconds_at(found, bucket) for bucket in steps["bucket"]]
    unit_s, unit = unit_of(steps["p99_us"].max() / 1e6)
    values = {name: steps[f"{name}_us"] / 1e6 / unit_s for name in ("p50", "p90", "p99")}
    lines = [Series(name, list(zip(xs, each, strict=True))) for name, each in values.items()]
    return svg.plot(lines, svg.Axes("UTC", unit, x_text=time_axis(found)))


def load(found: Analysis) -> list[tuple[str, str, str]]:
    """The plots of backlogs, round trips and validation that the trace has numbers for."""
    depths, trips, checks = (found.tables[name] for name in ("depths", "round_trips", "validation"))
    cards: list[tuple[str, str, str]] = []
    if len(depths):
        places = depths.groupby(["node", "name"])
        lines: list[Series] = []
        for node, name in places["items"].max().nlargest(_TOPICS).index:
            points = [
                (seconds_at(found, row.bucket), float(row.items)) for row in places.get_group((node, name)).itertuples()
            ]
            lines.append(Series(f"{found.backlog_label(name)} at {found.label(node)}", points))
        words = "messages waiting in queues, in outboxes and for peers" + shown_of(len(lines), len(places))
        cards.append(("Backlog", words, svg.plot(lines, svg.Axes("UTC", "messages", x_text=time_axis(found)))))
    if len(trips):
        bars = [(found.label(row.peer), row.p50_us / 1000) for row in trips.nlargest(60, "p50_us").itertuples()]
        words = "the median to each peer, the slowest first" + shown_of(len(bars), len(trips))
        cards.append(("Round trips", words, svg.bars(bars, x_label="peers", y_label="ms")))
    if len(checks):
        topics = checks.groupby("topic")
        lines = [
            Series(name, _cdf(topics.get_group(name), "time_us", "messages"))
            for name in topics["messages"].sum().nlargest(_TOPICS).index
        ]
        words = "time from a message's arrival to its verdict, by topic" + shown_of(len(lines), len(topics))
        cards.append(("Validation", words, svg.plot(lines, _durations("messages"))))
    return cards


def losses(found: Analysis) -> list[tuple[str, str, str]]:
    tables = found.tables
    text = time_axis(found)
    islands = tables["islands"].groupby("bucket")["parts"].max().sort_index()
    parts = [(seconds_at(found, bucket + 1), float(count)) for bucket, count in islands.items()]
    reasons = tables["rejects"].groupby("reason")["rejects"].sum().sort_values(ascending=False)
    return [
        (
            "Parts of the mesh",
            "1 means connected; more means a partition",
            svg.plot(
                [Series("", parts, steps=True)] if islands.max() > 1 else [], svg.Axes("UTC", "parts", x_text=text)
            ),
        ),
        (
            "Rejected",
            "messages that were not accepted, by reason",
            svg.bars(
                [(reason or "(no reason)", float(n)) for reason, n in reasons.head(12).items()],
                x_label="reason",
                y_label="messages",
            ),
        ),
    ]


def apps(found: Analysis) -> list[tuple[str, str, str]]:
    tables = found.tables
    cards: list[tuple[str, str, str]] = []
    if len(tables["ack_latency"]):
        cards.append(
            (
                "Acknowledged",
                "time from a reliable send to its acknowledgement",
                svg.plot(
                    [Series("", _cdf(tables["ack_latency"], "latency_us", "messages"))],
                    _durations("messages"),
                ),
            )
        )
    pushes = tables["push_latency"]
    if len(pushes):
        busiest = pushes.groupby("sender")["pushes"].sum().sort_values(ascending=False).index[:8]
        lines = [
            Series(found.label(server), _cdf(pushes[pushes["sender"] == server], "latency_us", "pushes"))
            for server in busiest
        ]
        cards.append(
            (
                "Pushes of sessions",
                "time from a push's first sending to its receipt, by server",
                svg.plot(lines, _durations("pushes")),
            )
        )
    times = tables["queue_times"]
    if len(times):
        lines = [
            Series(f"{queue}/{channel} {what}", _cdf(rows, "time_us", "messages"))
            for (queue, channel, what), rows in list(times.groupby(["queue", "channel", "what"]))[:8]
        ]
        cards.append(
            (
                "Queues",
                "wait before the first delivery, and service time",
                svg.plot(lines, _durations("messages")),
            )
        )
    if len(tables["requests"]):
        ok = tables["requests"][tables["requests"]["outcome"] == "ok"]
        lines = [
            Series(str(name), _cdf(rows, "duration_us", "requests")) for name, rows in list(ok.groupby("name"))[:8]
        ]
        cards.append(
            (
                "Requests",
                "duration of answered requests",
                svg.plot(lines, _durations("requests")),
            )
        )
    return cards
