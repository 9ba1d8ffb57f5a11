"""Findings about topics that nobody reads, and readers that get nothing: the absence of losses proves nothing there."""

import difflib
import re
from collections.abc import Sequence
from typing import Final

from dep2p.spark_analytics.findings.model import Finding, capped
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures

_READ_FROM_HISTORY: Final = "a trace does not list what a durable reader, or another reader of history, gets"
_NO_SUBSCRIBER: Final = "that needs the traces of a publisher and of a subscriber on another node"
_COMPARED_MAX: Final = 200


def of_unread_topics(found: Analysis, figures: Figures) -> list[Finding]:
    """A name that looks like a slip for another gets a warning. Publishing to nobody is no fault otherwise."""
    if figures["input"]["selection"]:
        return []
    spans, routes, result = found.tables["reader_spans"], found.tables["routes"], list[Finding]()
    read = spans.groupby("route")["node"].first()
    has_reader = set(routes.loc[routes["route"].isin(read.index), "topic"]) | found.history_topics
    published = [each["topic"] for each in figures["topics"] if each["messages"]]
    idle = read.drop(routes.loc[routes["topic"].isin(published), "route"], errors="ignore")
    for topic in figures["topics"]:
        name, count = topic["topic"], topic["messages"]
        if not count or topic["expected"] or topic["waiting_deliveries"] or topic["unknown_deliveries"]:
            continue
        if name not in has_reader and len(result) < _COMPARED_MAX and (meant := _similar(name, read.index)):
            text = f"nobody reads {name}, which got {count:,} messages; {found.label(read[meant])} reads {meant}"
            result.append(Finding("look", "unread-topic", text, name, evidence={"messages": count, "similar": meant}))
            idle = idle.drop(meant, errors="ignore")
            continue
        text = f"{name}: it is not known whether its {count:,} messages were delivered; "
        text += (
            _READ_FROM_HISTORY
            if name in found.history_topics
            else "no traced member reads it, and " * (name not in has_reader) + _NO_SUBSCRIBER
        )
        result.append(Finding("note", "delivery-unknown", text, name))
    for route, node in idle.head(_COMPARED_MAX).items():
        if meant := _similar(route, published):
            text = f"{found.label(node)} reads {route}, on which nothing was published; {meant} has messages"
            result.append(Finding("look", "unread-topic", text, node, evidence={"topic": route, "similar": meant}))
    return capped(sorted(result, key=lambda each: each.level), "topics")


def _similar(name: str, names: Sequence[str]) -> str | None:
    """Return a name that differs by case, separators, swapped letters, or a letter more or less.

    Names such as ``room.1`` and ``room.2``, or ``zone.a`` and ``zone.b``, are siblings.
    """
    own = re.sub(r"[-_./]", "", name.lower())
    for other in difflib.get_close_matches(name, [*names[: 10 * _COMPARED_MAX]], cutoff=0.6):
        theirs = re.sub(r"[-_./]", "", other.lower())
        same = sum(block.size for block in difflib.SequenceMatcher(None, own, theirs).get_matching_blocks())
        is_swap = sorted(own) == sorted(theirs) and same >= len(own) - 1
        is_slip = is_swap or (len(own) + len(theirs) - 2 * same == 1 and same > 3)
        if is_slip and other != name and re.findall(r"\d", own) == re.findall(r"\d", theirs):
            return other
    return None
