"""A finding: a sentence about something that deserves a look, with the evidence."""

import math
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import Final

_MOST: Final = 20
"""Findings of one kind at most; further ones are counted."""


@dataclass(frozen=True, slots=True)
class Finding:
    """``level``: ``bad`` (something was lost or broken), ``look`` (suspicious), ``note`` (about the trace itself).

    ``kind`` is a fixed word for programs; ``evidence`` holds the numbers behind the text. ``at_us`` and
    ``until_us`` are its beginning, if that is known, and its end, once it has passed.
    """

    level: str
    kind: str
    text: str
    subject: str = ""
    at_us: int | None = None
    evidence: dict[str, object] = field(default_factory=dict[str, object])
    until_us: int | None = None

    @property
    def is_current(self) -> bool:
        """Whether it is a warning that still holds at the end of the report."""
        return self.level != "note" and self.until_us is None

    def overlaps(self, other: Finding) -> bool:
        """Whether two findings may be about the same time."""
        return all((one.at_us or 0) <= (two.until_us or math.inf) for one, two in ((self, other), (other, self)))

    def as_object(self) -> dict[str, object]:
        """Return the finding as an object for JSON."""
        return asdict(self) | {"is_current": self.is_current}


def clock_time(t_us: float) -> str:
    """Write a time as ``2026-11-28 06:12:03.4`` in UTC."""
    at = datetime.fromtimestamp(t_us / 1e6, UTC)
    return f"{at:%Y-%m-%d %H:%M:%S}.{at.microsecond // 100_000}"


def period_text(first_t: int, until_t: int | None) -> str:
    """Say since when something holds, or when it did."""
    return f"since {clock_time(first_t)}" if until_t is None else f"from {clock_time(first_t)} to {clock_time(until_t)}"


def capped(items: list[Finding], what: str) -> list[Finding]:
    if len(items) <= _MOST:
        return items
    rest = len(items) - _MOST
    more = Finding(items[_MOST].level, items[_MOST].kind, f"… and {rest:,} more {what}", evidence={"n": rest})
    ends = [each.until_us or 0 for each in items[_MOST:]]
    return [*items[:_MOST], replace(more, until_us=max(ends) if all(ends) else None)]
