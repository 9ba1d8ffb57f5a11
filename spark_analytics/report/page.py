"""The page: figures, findings and plots of one analysis, in one HTML file that fetches nothing."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from dep2p.spark_analytics.durations import duration_text, ms_text
from dep2p.spark_analytics.findings.dropped_events import count_doubtful
from dep2p.spark_analytics.findings.model import Finding, clock_time
from dep2p.spark_analytics.findings.row_bound import cut_warning
from dep2p.spark_analytics.kernels.work import OK
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures
from dep2p.spark_analytics.report import sections, tables, timelines
from dep2p.spark_analytics.report.details import DetailPages
from dep2p.spark_analytics.report.document import document, grid
from dep2p.spark_analytics.report.query_cards import query_cards
from dep2p.spark_analytics.report.svg import escape
from dep2p.spark_analytics.report.tables import share_text

_OF_A_KIND: Final = 4
"""Findings of a kind that are shown at once: a partition alone makes dozens of nodes lossy."""
_MARKS_MAX: Final = 6
_UNITS_S: Final = {"seconds": 1.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
"""The ends of the names of evidence that is a duration."""


def page(
    found: Analysis,
    figures: Figures,
    findings: Sequence[Finding],
    *,
    title: str,
    made_by: str,
    refresh_s: float | None = None,
) -> str:
    """Return the whole HTML text."""
    seconds = figures["seconds"]
    sub = (
        f"{clock_time(found.first_t)} to {clock_time(found.last_t)} UTC ({duration_text(seconds)}), "
        f"{figures['events']:,} events of {figures['nodes']:,} node{'s' * (figures['nodes'] != 1)}"
    )
    sub += f"; only {found.selection}" if found.selection else ""
    sub += f". {made_by}."
    timed = [item for item in findings if item.level != "note" and item.at_us is not None][:_MARKS_MAX]
    marks = [(item.at_us or 0, f"{item.kind} {found.label(item.subject)}"[:40]) for item in timed]
    found = replace(found, marks=sorted(marks))
    pages = DetailPages(found, figures, findings)
    parts = (
        ("now", "Wrong now", listed([item for item in findings if item.is_current], pages.anchors)),
        ("past", "What has passed", listed(_passed(findings), pages.anchors)),
        ("notes", "Notes", listed([item for item in findings if item.level == "note"], pages.anchors)),
        ("waiting", "What waits", tables.backlogs(found, figures)),
        ("queries", "Queries", grid(query_cards(found))),
        ("timeline", "Timeline", grid(timelines.of_work(found) + sections.timeline(found) + sections.losses(found))),
        ("spread", "How messages spread", grid(sections.propagation(found, figures))),
        (
            "mesh",
            "Mesh",
            grid(sections.meshes(found) + timelines.of_router(found)) + tables.routers(found)
            if figures["topics"] or figures["mesh"]
            else "",
        ),
        ("apps", "Apps", grid(sections.apps(found))),
        ("load", "Load", grid(sections.load(found))),
        ("numbers", "Numbers", "".join(tables.all_tables(found, figures))),
        ("input", "Input", _input(figures)),
        ("pages", "Topics, nodes and peers", pages.html()),
    )
    shown = [part for part in parts if part[2]]
    body = [
        f"<h1>{escape(title)}</h1><p class=sub>{escape(sub)}</p>",
        _answer(found, figures, findings),
        _tiles(found, figures),
        "<nav>" + "".join(f"<a href=#{anchor}>{anchor}</a>" for anchor, _, _ in shown) + "</nav>",
        *(f"<h2 id={anchor}>{heading}</h2>{content}" for anchor, heading, content in shown),
        "<footer>The numbers behind the plots: <code>tables/*.parquet</code>, "
        "<code>summary.json</code> and <code>findings.json</code> beside this file. What each figure means: "
        "docs/reference/traces.md.</footer>",
    ]
    return document(title, "".join(body), refresh_s)


def _answer(found: Analysis, figures: Figures, findings: Sequence[Finding]) -> str:
    """Say first what is wrong now, then what has passed, and whether messages arrived."""
    current, passed = [item for item in findings if item.is_current], _passed(findings)
    notes = len(findings) - len(current) - len(passed)
    if current:
        head, rest = "Wrong now:", f"{current[0].text}." + f" {len(current) - 1:,} more below." * (len(current) > 1)
    elif passed:
        head, rest = "Nothing is wrong now.", ""
    else:
        head = "No fault was found."
        rest = f"No warning, and {notes:,} note{'s' * (notes > 1)} below." if notes else "No finding."
    if passed:
        rest += f" {len(passed):,} {'findings have' if len(passed) > 1 else 'finding has'} passed" + (
            "." if current else f": {passed[0].text}."
        )
    if warning := cut_warning(found):
        head = f"{warning}."
    level = f" is-{current[0].level}" if current else " is-past" * bool(passed)
    totals = f"<br>{escape(text)}" if (text := _totals(found, figures, findings)) else ""
    return f'<p class="answer{level}"><b>{escape(head)}</b> {escape(rest)}{totals}</p>'


def _passed(findings: Sequence[Finding]) -> list[Finding]:
    return [item for item in findings if item.level != "note" and not item.is_current]


def _totals(found: Analysis, figures: Figures, findings: Sequence[Finding]) -> str:
    expected, reached = _delivered(figures)
    messages = sum(topic["messages"] for topic in figures["topics"])
    if cut_warning(found):
        return ""
    if reached < expected:
        head = f"{expected - reached:,} of {expected:,} deliveries are missing."
        if doubtful := count_doubtful(found):
            head += f" Up to {doubtful:,} of them may have arrived, since their nodes dropped trace events."
    elif expected:
        head = f"All {expected:,} deliveries that were due arrived."
    elif messages and figures["nodes"] == 1:
        head = (
            f"One node saw {messages:,} messages and {figures['input']['untraced_peers']:,} peers. "
            "Loss and latency need the traces of a publisher and a subscriber."
        )
    else:
        head = "No traced node was expected to receive a published message." * bool(messages)
    if unknown := sum(topic["unknown_deliveries"] for topic in figures["topics"]):
        hidden = f"Holes in the trace leave {unknown:,} {'more' if expected else 'deliveries'} unknown."
        head = f"{head} {hidden}" if expected else hidden
    if unhandled := figures["unhandled_messages"]:
        head = f"{unhandled:,} reliable message{'s are' if unhandled > 1 else ' is'} not handled yet. {head}"
    elif any(item.kind == "unacknowledged" for item in findings):
        head = f"Reliable messages are not being acknowledged. {head}"
    return head.strip()


def _delivered(figures: Figures) -> tuple[int, int]:
    """Return the deliveries that were due, and those of them that arrived."""
    topics = figures["topics"]
    expected = sum(topic["expected"] for topic in topics)
    return expected, expected - sum(topic["missing_deliveries"] for topic in topics)


def _input(figures: Figures) -> str:
    read = figures["input"]
    unknown = "".join(f"<li>{escape(text)}" for text in read["unknown"])
    return (
        f"<p>Read: {figures['events']:,} events in {read['files']:,} files. Left out: "
        f"{read['files_left_out']:,} files, "
        f"{read['lines_left_out']:,} lines. Missing: {figures['missing_events']:,} events. Corrected: "
        f"{figures['clocks_corrected']:,} clocks, {read['outliers']:,} outliers.</p>"
    ) + (unknown and f"<p>This trace does not show</p><ul>{unknown}</ul>")


def _tiles(found: Analysis, figures: Figures) -> str:
    topics = figures["topics"]
    expected, reached = _delivered(figures)
    deliveries = sum(topic["deliveries"] for topic in topics)
    copies = sum((topic["duplicates_per_delivery"] or 0) * topic["deliveries"] for topic in topics)
    slowest = max(topics, key=lambda topic: (topic["latency_ms"] or {"p99": -1.0})["p99"], default=None)
    latency = slowest["latency_ms"] if slowest else None
    rpcs = figures["rpcs"]
    estimated = figures["estimated"]
    tiles = [
        (
            f"{figures['nodes']:,}",
            "node"
            + "s" * (figures["nodes"] != 1)
            + (f", {figures['runs']:,} runs" if figures["runs"] != figures["nodes"] else ""),
        ),
        (
            f"{sum(topic['messages'] for topic in topics):,}",
            (
                f"traced messages of about {estimated['messages']['count']:,}"
                if estimated and "messages" in estimated
                else "messages"
            )
            + f" on {len(topics):,} topic{'s' if len(topics) != 1 else ''}",
        ),
        (share_text(reached / expected if expected else None), f"delivered, of {expected:,} due"),
        (ms_text(latency["p50"]) if latency else "–", "latency p50" + (", slowest topic" if len(topics) > 1 else "")),
        (ms_text(latency["p99"]) if latency else "–", "latency p99" + (", slowest topic" if len(topics) > 1 else "")),
        (f"{copies / deliveries:.2f}" if deliveries else "–", "duplicates per delivery"),
        (share_text(rpcs["control_overhead"]) if rpcs else "–", "of bytes are control"),
    ]
    delivery = figures.get("delivery")
    if delivery:
        tiles.append((share_text(delivery["loss"]), f"of {delivery['messages']:,} reliable deliveries lost"))
    if figures["unhandled_messages"]:
        tiles.append((f"{figures['unhandled_messages']:,}", "not handled yet"))
    if waits_ms := [topic["longest_wait_ms"] for topic in topics if topic["longest_wait_ms"]]:
        tiles.append((ms_text(max(waits_ms)), "longest wait for an absent member or program"))
    if not topics:
        del tiles[1]
    work = found.tables["work"]
    calls = work[work["kind"].isin(["request", "stream", "file"]) & (work["side"] == "out")]
    if len(calls):
        failed = calls.loc[calls["outcome"] != OK, "calls"].sum()
        tiles.append((f"{failed:,}", f"of {calls['calls'].sum():,} requests and streams failed"))
    if figures["queues"]:
        tiles += [
            (f"{sum(queue[name] for queue in figures['queues']):,}", f"jobs {name}") for name in ("finished", "waiting")
        ]
    tiles = [tile for tile in tiles if tile[0] != "–"]
    cells = "".join(f"<div class=tile><b>{escape(value)}</b><span>{escape(name)}</span></div>" for value, name in tiles)
    return f"<div class=tiles>{cells}</div>"


def listed(findings: Sequence[Finding], anchors: Mapping[str, str] | None = None) -> str:
    """The findings as tables: the first of each kind, the others behind a click."""
    if not findings:
        return ""
    seen: Counter[str] = Counter()
    shown: list[Finding] = []
    more: list[Finding] = []
    for item in findings:
        seen[item.kind] += 1
        (shown if seen[item.kind] <= _OF_A_KIND else more).append(item)
    found = _finding_table(shown, anchors or {})
    if more:
        kinds = ", ".join(dict.fromkeys(item.kind for item in more))
        found += f"<details><summary>{len(more):,} more: {escape(kinds)}</summary>"
        found += _finding_table(more, anchors or {}) + "</details>"
    return found


def _finding_table(findings: Sequence[Finding], anchors: Mapping[str, str]) -> str:
    def kind(item: Finding) -> str:
        text = escape(item.kind)
        return f"<a href=#{anchors[item.subject]}>{text}</a>" if item.subject in anchors else text

    def when(item: Finding) -> str:
        ends = (("from" if item.until_us else "since", item.at_us), ("until", item.until_us))
        return "<br>".join(f"{word} {clock_time(t)[5:-2]}" for word, t in ends if t)

    rows = "".join(
        f"<tr><td class={item.level}>{item.level}</td><td>{kind(item)}</td><td>{escape(item.text)}</td>"
        f"<td>{when(item)}</td>"
        f"<td><code>{escape(_evidence(item.evidence))}</code></td></tr>"
        for item in findings
    )
    heads = "<tr><th><th>what<th>finding<th>when, UTC<th>evidence</tr>"
    return f"<div class=wide><table class=findings>{heads}{rows}</table></div>"


def _fact(name: str, value: object) -> str:
    what, _, unit = name.rpartition("_")
    if isinstance(value, int | float) and name in ("noticed_us", "last_t"):
        return f"{what}={clock_time(value)}"
    if isinstance(value, int | float) and unit in _UNITS_S:
        return f"{what or 'duration'}={duration_text(value * _UNITS_S[unit])}"
    return f"{name}={value:.6g}" if isinstance(value, float) else f"{name}={value}"


def _evidence(evidence: dict[str, object]) -> str:
    return ", ".join(
        _fact(name, value)
        for name, value in evidence.items()
        if name
        not in (
            "peers",
            "lost_for",
            "name",
            "warning",
            "caller",
            "sides",
        )  # the text has these, with names instead of ids
    )[:400]
