"""One cause makes one finding: those that only show its effects at other members are left out."""

from collections.abc import Iterator
from typing import Final

import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding
from dep2p.spark_analytics.kernels.snapshots import FAR_US
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.counted_work import ANSWERS

_DELAYS: Final = ("slow", "slow-receiver", "slow-publisher")
_OF_HANDLERS: Final = ("stuck-reader", "slow-reader", "unacknowledged", "lost-messages")


def without_effects(found: Analysis, items: list[Finding]) -> list[Finding]:
    """Return the findings that no other one explains."""
    if delays := [each for each in items if each.kind in _DELAYS]:
        items = [*items, *_slow_hubs(found, delays, {each.subject for each in items if each.kind == "slow-link"})]
    return [item for item in items if not any(_explains(found, cause, item) for cause in items if cause is not item)]


def _slow_hubs(found: Analysis, delays: list[Finding], named: set[str]) -> Iterator[Finding]:
    """Name the node that several slow links share, if it has no quick one and makes a neighbour's messages late."""
    links = found.tables["links"]
    ends = pd.concat([links, links.rename(columns={"sender": "receiver", "receiver": "sender"})])
    pairs = ends.groupby(["sender", "receiver"])[["delay_sum", "firsts"]].sum()
    is_slow = pairs["delay_sum"] >= FAR_US * pairs["firsts"]
    nodes = pairs.assign(slow=is_slow, quick=pairs["firsts"] * ~is_slow).groupby("sender").sum()
    for hub in nodes[(nodes["slow"] > 1) & (10 * nodes["quick"] < nodes["firsts"])].itertuples():
        is_most = hub.slow > nodes.loc[pairs.loc[hub.Index].index, "slow"].max()
        behind = (each for each in delays if _depends_on(found, each.subject, hub.Index))
        if is_most and hub.Index not in named and any(behind):
            delay_us = hub.delay_sum / hub.firsts
            text = f"messages take {us_text(delay_us)} on the {hub.slow:,} links of {found.label(hub.Index)}, which "
            text += "makes them late for its neighbours; check its connection and load"
            yield Finding("look", "slow-link", text, hub.Index, evidence={"delay_ms": float(delay_us) / 1000})


def _explains(found: Analysis, cause: Finding, item: Finding) -> bool:
    work, is_same = item.evidence.get("work"), cause.subject == item.subject
    is_of_network = "error" in item.evidence and item.evidence["error"] not in ANSWERS
    if cause.kind == "partition":
        sides = cause.evidence.get("sides")
        is_parted = isinstance(sides, list) and any(item.subject in side for side in sides)
        is_within = cause.overlaps(item) and cause.is_current >= item.is_current
        return (is_of_network and is_within) or (item.kind == "slow-receiver" and is_parted)
    if cause.kind == "slow-link" and cause.subject:
        is_delay = item.kind in _DELAYS and (is_same or _depends_on(found, item.subject, cause.subject))
        return is_delay or (is_of_network and is_same and cause.overlaps(item) and cause.is_current >= item.is_current)
    if cause.kind == item.kind == "failing-requests" and item.subject == item.evidence.get("service"):
        is_of_caller = (cause.subject, cause.evidence.get("service")) == (item.evidence["caller"], item.subject)
        return is_of_caller and cause.overlaps(item) and cause.is_current >= item.is_current
    if item.kind == "backlog":
        return (
            "service" in item.evidence
            and cause.is_current
            and cause.kind != "backlog"
            and cause.evidence.get("service") == item.evidence["service"]
        )
    return work in ("send", "publish", "notify") and is_same and cause.kind in _OF_HANDLERS and cause.overlaps(item)


def _depends_on(found: Analysis, node: str, hub: str) -> bool:
    """Whether a quarter of the messages that a node gets, or of those that it sends, cross its link to a hub."""
    links = found.tables["links"]
    for own, other in (("receiver", "sender"), ("sender", "receiver")):
        firsts = links[links[own] == node].set_index(other)["firsts"]
        if 0 < firsts.sum() <= 4 * firsts.get(hub, 0):
            return True
    return False
