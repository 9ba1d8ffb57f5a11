"""The part of a trace that a report is about."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from dep2p.base.text.quantities import seconds_of
from dep2p.spark_analytics.durations import us_text

ROWS_MAX: Final = 2_000_000
"""Groups of one result. Peers choose their ids and the names of topics, so an attacker can make any number of them."""


class SelectionError(ValueError):
    """A selection fits nothing in the trace, or is ambiguous; the text says what there is."""


@dataclass(frozen=True, slots=True)
class TraceSelection:
    """Topics, nodes (that wrote an event) and peers (that it names): whole names, or parts that fit one name.

    ``since`` and ``until``: a time (UTC without a zone), or seconds after the start of the trace; negative seconds
    count from its end. A message counts by the time of its publish. Empty fields select all. Example:
    ``TraceSelection(topics=["news"], since=-60)``.
    """

    topics: Sequence[str] = ()
    nodes: Sequence[str] = ()
    peers: Sequence[str] = ()
    since: datetime | float | None = None
    until: datetime | float | None = None

    def __bool__(self) -> bool:
        return bool(str(self))

    def __str__(self) -> str:
        named = (("topic", self.topics), ("node", self.nodes), ("peer", self.peers))
        words = [f"{what} {name}" for what, names in named for name in names]
        for what, at in (("since", self.since), ("until", self.until)):
            if at is not None:
                words.append(f"{what} {at}" if isinstance(at, datetime) else f"{what} {at:g} s")
        return ", ".join(words)

    @property
    def has_date(self) -> bool:
        """Whether a bound is a date and time, which does not depend on the span of the trace."""
        return isinstance(self.since, datetime) or isinstance(self.until, datetime)

    def window(self, first_us: int, last_us: int) -> tuple[int, int] | None:
        """Return the selected part [from, to) of a span in µs; None for all. Raises `SelectionError` when empty."""

        def resolved(at: datetime | float) -> int:
            if isinstance(at, datetime):
                return round(at.replace(tzinfo=at.tzinfo or UTC).timestamp() * 1e6)
            return (last_us if at < 0 else first_us) + round(at * 1e6)

        if self.since is None and self.until is None:
            return None
        since = first_us if self.since is None else max(first_us, resolved(self.since))
        until = last_us + 1 if self.until is None else min(last_us + 1, resolved(self.until))
        if since >= until:
            start = datetime.fromtimestamp(first_us / 1e6, UTC)
            raise SelectionError(
                f"no such time: the trace has {us_text(last_us - first_us)} from {start:%Y-%m-%dT%H:%M:%S}Z on"
            )
        return since, until


def parse_time(text: str) -> datetime | float:
    """Read seconds, which may have units, or a time of ISO 8601. Raises `SelectionError`."""
    try:
        seconds = float(text)
    except ValueError:
        length_s = seconds_of(text.removeprefix("-"))
        sign = -1 if text.startswith("-") else 1
        seconds = math.nan if length_s is None else sign * length_s
    try:
        return seconds if abs(seconds) < 1e12 else datetime.fromisoformat(text)
    except ValueError:
        raise SelectionError(f"{text} is not a time: give seconds (90, -60) or a time like 2026-01-31T12:00") from None


def short(name: object) -> str:
    """Shorten a peer id as commands do. `matching` takes this form."""
    text = str(name)
    return f"{text[:8]}…{text[-4:]}" if len(text) > 20 else text


def matching(what: str, wanted: Sequence[str], names: Mapping[int, str]) -> list[int]:
    """Return the key of the one name that each text is, or is a part of. Raises `SelectionError`."""
    found: list[int] = []
    for text in wanted:
        head, _, tail = text.rpartition("…")  # as findings shorten ids
        keys = [key for key, name in names.items() if name == text]
        keys = keys or [key for key, name in names.items() if name.startswith(head) and tail in name]
        if len(keys) != 1:
            some = ", ".join(sorted(names[key] for key in keys or names)[:5]) or "none"
            raise SelectionError(f"{len(keys) or 'no'} {what}s in the trace match {text}; it has, for example: {some}")
        found += keys
    return found


def pattern_regex(name: str) -> str | None:
    """Return the expression for the topics that a pattern matches; None for a plain name."""
    tokens = name.split(".")
    if "*" not in tokens and tokens[-1] != ">":
        return None
    parts = ["[^.]*" if token == "*" else re.escape(token) for token in tokens]
    return r"\.".join([*parts[:-1], "(?s:.*)" if tokens[-1] == ">" else parts[-1]])
