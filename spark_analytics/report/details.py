"""A page for each topic, node and peer, within the one file: a link shows it, by CSS alone."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, clock_time
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures
from dep2p.spark_analytics.report import svg
from dep2p.spark_analytics.report.document import html_table
from dep2p.spark_analytics.report.sections import seconds_at, time_axis
from dep2p.spark_analytics.report.svg import escape, shown_of
from dep2p.spark_analytics.report.tables import share_text

PAGES_MAX: Final = 24
"""Pages of each sort; those of the subjects of findings come first."""
_ROWS: Final = 12


class DetailPages:
    """The pages of a report. ``anchors``: the id of the page of each name that has one."""

    def __init__(self, found: Analysis, figures: Figures, findings: Sequence[Finding]) -> None:
        self._found, self._findings = found, findings
        tables = found.tables
        nodes = dict.fromkeys(sorted(tables["runs"]["node"]))
        peers = dict.fromkeys([*tables["suspects"]["peer"], *tables["copies"]["peer"].dropna()])
        self._all = {
            "topic": [topic["topic"] for topic in figures["topics"]],
            "node": found.selected_nodes or list(nodes),
            "peer": [peer for peer in peers if peer not in nodes],
        }
        rank = {item.subject: place for place, item in reversed(list(enumerate(findings)))}
        self._shown = {
            sort: sorted(names, key=lambda name: rank.get(name, len(findings)))[:PAGES_MAX]
            for sort, names in self._all.items()
        }
        self.anchors: dict[str, str] = {
            name: f"{sort}-{n}" for sort, names in self._shown.items() for n, name in enumerate(names)
        }
        self._indexed: dict[tuple[str, str], dict[str, list[pd.Series]]] = {}

    def html(self) -> str:
        """Return the lists of links, and the pages."""
        lists, pages = "", ""
        for sort, names in self._shown.items():
            labels = names if sort == "topic" else map(self._found.label, names)
            links = " ".join(f"<a href=#{sort}-{n}>{escape(label)}</a>" for n, label in enumerate(labels))
            more = shown_of(len(names), len(self._all[sort]))
            heading = "Peers without a trace" if sort == "peer" else f"{sort.title()}s"
            lists += (
                f"<p class=links><b>{heading}</b>{more}{more and f' (--{sort} selects any)'}<br>{links}</p>"
                * bool(names)
            )
            for n, name in enumerate(names):
                said = "".join(
                    f"<p><span class={item.level}>{escape(item.kind)}</span> {escape(item.text)}"
                    for item in self._findings
                    if item.subject == name
                )
                cards = self._topic(name) if sort == "topic" else self._node(name) + self._peer(name)
                title = f"{self._found.names[name]} ({name})" if sort != "topic" and name in self._found.names else name
                figures = "".join(f"<figure>{card}</figure>" for card in cards if card)
                pages += f"<section class=detail id={sort}-{n}><h2>{sort} {escape(title)}</h2>"
                pages += f"<a href=#pages>all pages</a>{said}"
                pages += f"<div class=grid2>{figures}</div></section>"
        return lists + pages

    def _rows(self, table: str, column: str, name: str) -> list[pd.Series]:
        """Return the rows with a name; the first call for a table finds those of all pages."""
        if (table, column) not in self._indexed:
            rows, index = self._found.tables[table], self._indexed.setdefault((table, column), {})
            for row in rows[rows[column].isin(self.anchors)].itertuples(index=False):
                index.setdefault(getattr(row, column), []).append(row)
        return self._indexed[table, column].get(name, [])

    def _delivered(self, rows: list[pd.Series]) -> str:
        due, got = (_totals(rows, "bucket", column) for column in ("eligible", "reached"))
        points = [(seconds_at(self._found, step), got[step] / due[step]) for step in sorted(+due)]
        axes = svg.Axes("UTC", "share delivered", x_text=time_axis(self._found), y_range=(0, 1.02))
        return (
            f"<h3>Delivered: {got.total():,} of {due.total():,}</h3>{svg.plot([svg.Series('', points)], axes)}"
            * bool(points)
        )

    def _topic(self, name: str) -> list[str]:
        steps = self._rows("publishers", "topic", name)
        known = [row for row in steps if isinstance(row.publisher, str)]
        sent, due, got = (_totals(known, "publisher", column) for column in ("messages", "eligible", "reached"))
        rows = [
            (self._found.label(node), f"{count:,}", share_text(got[node] / due[node] if due[node] else None))
            for node, count in sent.most_common()
        ]
        return [self._delivered(steps), _listed("Publishers", ("node", "messages", "delivered"), rows)]

    def _node(self, name: str) -> list[str]:
        runs = [
            (
                clock_time(row.first_t),
                us_text(row.last_t - row.first_t),
                f"{row.events:,}",
                "yes" if row.stopped else "no",
            )
            for row in self._rows("runs", "node", name)
        ]
        checks = [
            (f"{row.messages:,}", us_text(row.sum_us / row.messages))
            for row in self._rows("node_validation", "node", name)
        ]
        return [
            self._delivered(self._rows("node_coverage", "node", name)),
            _listed("Runs", ("from", "for", "events", "stopped cleanly"), runs)
            + _listed("Validation", ("messages", "mean time"), checks),
            _copies(self._found, "Copies received", "peer", self._rows("copies", "node", name)),
        ]

    def _peer(self, name: str) -> list[str]:
        facts = [f"{row.act}: {row.evidence}" for row in self._rows("suspects", "peer", name)]
        facts += [
            f"score {row.mean:,.1f} at {row.raters:,} nodes, lowest {row.lowest:,.1f}"
            for row in self._rows("peer_scores", "peer", name)
        ]
        facts += [
            f"round trip p50 {us_text(row.p50_us)}, p99 {us_text(row.p99_us)}"
            for row in self._rows("round_trips", "peer", name)
        ]
        if control := self._rows("control", "peer", name):
            for what, column in (
                ("GRAFTs", "grafts"),
                ("PRUNEs", "prunes"),
                ("ids in IHAVE", "ihave"),
                ("ids in IWANT", "iwant"),
            ):
                peak = max(getattr(row, f"{column}_peak") for row in control)
                facts.append(
                    f"{_totals(control, 'peer', column).total():,} {what}, at most {peak:,} in a second to one node"
                )
        return [
            _copies(self._found, "Copies sent", "node", self._rows("copies", "peer", name)),
            _listed("As its peers see it", ("",), [(fact,) for fact in facts]),
        ]


def _totals(rows: list[pd.Series], key: str, column: str) -> Counter[int]:
    found: Counter[int] = Counter()
    for row in rows:
        found[getattr(row, key)] += getattr(row, column)
    return found


def _copies(found: Analysis, title: str, key: str, rows: list[pd.Series]) -> str:
    rows = [row for row in rows if isinstance(row.peer, str)]
    sums = [_totals(rows, key, column) for column in ("firsts", "duplicates", "rejects")]
    lines = [(found.label(name), *(f"{each[name]:,}" for each in sums)) for name, _ in sums[0].most_common()]
    return _listed(title, (key, "first", "duplicate", "rejected"), lines)


def _listed(title: str, headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    return html_table(title, headings, rows[:_ROWS], len(rows)) if rows else ""
