"""Findings about what waits at the end of a report: for an absent member, or behind a reader that is stuck.

They come from each node's last list of backlogs, so they go as soon as the messages are handled.
"""

from collections.abc import Sequence
from typing import Any, Final

import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.findings.runs import SILENT_S
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.backlogs import FOR_MEMBERS
from dep2p.spark_analytics.metrics.figures import Figures

_PATIENCE_US: Final = {"absent": 60_000_000, "unhandled": 60_000_000, "failing": 300_000_000}
"""A reboot, or a short outage of a handler's database, needs nobody. The nodes have judged the other states."""
_NAMED_MAX: Final = 3
_SYMPTOMS: Final = ("unacknowledged", "slow-receiver", "slow")
"""A stuck reader causes these at its node, whatever the link."""


def with_backlogs(found: Analysis, figures: Figures, others: Sequence[Finding]) -> list[Finding]:
    """Add the findings about backlogs, and leave out those that they explain."""
    rows = found.tables["backlogs"]
    if not len(rows):
        return [*others, *_held_publishes(found, figures)]
    # A node writes its list again only when that changes, so the list holds until the node's trace ends.
    until_t = rows["node"].map(found.tables["runs"].groupby("node")["last_t"].max()).clip(upper=found.last_t)
    rows = rows[until_t - rows["since_t"] >= rows["state"].map(_PATIENCE_US).fillna(0)]
    is_for_member = rows["state"].isin(FOR_MEMBERS)
    readers = rows[~is_for_member].sort_values("state", key=lambda states: states != "dying", kind="stable")
    of_readers = [_of_reader(found, row) for row in readers.drop_duplicates(["node", "topic", "name"]).itertuples()]
    stuck = {each.subject for each in of_readers if each.evidence["state"] == "dying"}
    others = [each for each in others if not (each.kind in _SYMPTOMS and each.subject in stuck)]
    explained = stuck | {each.subject for each in others if each.kind == "unacknowledged"}
    waits = rows[is_for_member & ~((rows["state"] == "unhandled") & rows["peer"].isin(explained))]
    of_members = [_of_member(found, peer, each) for peer, each in waits.groupby("peer", sort=False)]
    of_members.sort(key=lambda each: each.level == "note")
    # The outboxes of healthy senders and holders grow with what waits for such a member.
    warned = explained | {each.subject for each in of_members if each.level != "note"}
    if rows["peer"].isin(warned).any():
        others = [each for each in others if not _is_of_outbox(each)]
    of_older = [] if found.tables["backlogs"]["state"].isin(FOR_MEMBERS).any() else _held_publishes(found, figures)
    return [*capped(of_readers, "readers"), *others, *capped(of_members, "members"), *of_older]


def _is_of_outbox(finding: Finding) -> bool:
    return finding.kind == "backlog" and str(finding.evidence.get("name")).startswith("outbox:")


def reader_label(topic: str, name: str) -> str:
    """Name a reader by the fields of its entry."""
    if topic and name:
        return f"the durable reader {name} of {topic}"
    return f"the reader of {topic}" if topic else f"the handler {name}"


def _of_reader(found: Analysis, row: Any) -> Finding:
    count, since = int(row.messages), clock_time(row.since_t)
    waiting = f"{count:,} message{'s wait' if count != 1 else ' waits'}"
    what = {
        "failing": f"has been failing since {since}, and {waiting}: `dep2p check` on that node has the error",
        "hung": f"hangs: it has finished no message since {since}, and {waiting}",
        "dying": f"has died {count:,} times on one message since {since}: its program's log has the cause",
        "behind": f"has been falling behind since {since}, and {waiting}: they come faster than it works",
    }[row.state]
    level, kind = ("look", "slow-reader") if row.state == "behind" else ("bad", "stuck-reader")
    evidence: dict[str, object] = {"state": row.state, "deaths" if row.state == "dying" else "waiting": count}
    text = f"{reader_label(row.topic, row.name)} at {found.label(row.node)} {what}"
    return Finding(level, kind, text, row.node, int(row.since_t), evidence)


def _of_member(found: Analysis, peer: str, rows: pd.DataFrame) -> Finding:
    """The backlog of a connected member may only be draining. `unacknowledged` warns if it is not."""
    count, since_t = int(rows["messages"].sum()), int(rows["since_t"].min())
    is_absent = (rows["state"] == "absent").any()
    about = (found.reliable_label(row.realm_id, row.topic or None, row.name) for row in rows.itertuples())
    text = (
        f"{count:,} reliable message{'s wait' if count != 1 else ' waits'} for {found.label(peer)}, which is "
        f"{'out of reach' if is_absent else 'connected'}; the oldest has waited {us_text(found.last_t - since_t)} "
        f"({', '.join([*dict.fromkeys(about)][:_NAMED_MAX])})"
    )
    evidence: dict[str, object] = {"deliveries": count, "senders": int(rows["node"].nunique())}
    return Finding("look" if is_absent else "note", "waiting", text, peer, since_t, evidence)


def _held_publishes(found: Analysis, figures: Figures) -> list[Finding]:
    """Count what waits at nodes before 0.16.0, which write no lists. A live trace always ends with some messages on
    their way, so only older ones make a finding."""
    spread = found.tables["spread"]
    since_t = spread.loc[spread["waiting"] > 0, "t0"].min()
    if pd.isna(since_t) or found.last_t - since_t <= SILENT_S * 1e6:
        return []
    count = sum(each["waiting_deliveries"] for each in figures["topics"])
    text = (
        f"{count:,} deliveries are waiting in their publishers' outboxes, some since {clock_time(since_t)}; they do "
        "not count as missing"
    )
    return [Finding("look", "waiting", text, at_us=int(since_t), evidence={"deliveries": count})]
