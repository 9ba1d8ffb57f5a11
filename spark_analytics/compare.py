"""Compares the figures of reports with each other and with bounds. Needs no Spark."""

import difflib
import json
import math
import re
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Self, TypeGuard

from dep2p.base.files.bounded_files import STATE_FILE_BYTES_MAX, read_text
from dep2p.base.files.presence import exists, is_dir

_LESS_IS_BETTER: Final = (
    *(
        "latency",
        "coverage",
        "hops",
        "duplicates",
        "rmr",
        "drop",
        "lost",
        "loss",
        "retr",
        "reject",
        "one_way",
        "islands",
    ),
    *("missing", "wait", "service", "dead", "violations", "redelivered", "failed", "expired", "duration", "overhead"),
    *("timeouts", "requeues", "repeated", "reordered", "ack_ms", "late_copies", "duplicate_bytes"),
    *("findings", "validation", "round_trips", "depths"),
)
_MORE_IS_BETTER: Final = ("reliability", "worst_message", "acknowledged", "obeyed", "finished")
_SIZES: Final = ("from_us", "to_us", "schema")
_LABELS: Final = ("topic", "namespace", "queue", "channel", "node", "peer", "name", "side", "state", "outcome")
_T_95: Final = (12.706, 4.303, 3.182, 2.776)
"""Student's t for a two-sided 95 % at 1 to 4 degrees of freedom."""

Json = dict[str, "Json"] | list["Json"] | str | float | bool | None
"""A value of JSON."""


@dataclass(frozen=True, slots=True)
class Change:
    """``figure`` in both runs. ``verdict``: ``better``, ``worse``, ``new``, ``gone`` or ``other``.

    With several runs on each side the values are means, and their difference is known to ± ``margin`` (95 %, Welch
    1947). A difference within its margin is ``unsure``.
    """

    figure: str
    before: float | None
    after: float | None
    verdict: str
    margin: float | None = None

    @property
    def relative(self) -> float | None:
        """``after / before − 1``; None when ``before`` is 0 or a value is missing."""
        if self.before is None or self.after is None or not self.before:
            return None
        return self.after / self.before - 1


def load_summary(place: Path) -> Json:
    """Read the figures of a report directory, or of a ``summary.json``. Raises ``OSError``, ``ValueError``."""
    path = place / "summary.json" if is_dir(place) else place
    if not exists(path):
        raise FileNotFoundError(f"no report in {place}: {path.name} is missing (create one with `dep2p trace analyze`)")
    try:
        value: Json = json.loads(read_text(path, STATE_FILE_BYTES_MAX))
    except RecursionError:
        raise ValueError(f"{path} is not a summary of a trace report: it is nested too deeply") from None
    if not isinstance(value, dict) or "topics" not in value:
        raise ValueError(f"{path} is not a summary of a trace report")
    return value


def load_summaries(place: Path) -> list[Json]:
    """Read one report, or all reports in the directories of a directory. Raises as `load_summary` does."""
    several = [] if exists(place / "summary.json") else sorted(place.glob("*/summary.json"))
    return [load_summary(path) for path in several or [place]]


def changes(before: Sequence[object], after: Sequence[object], *, threshold: float = 0.05) -> list[Change]:
    """Return the figures of summaries that differ by more than ``threshold`` of the earlier value, the worse first."""
    one, two = _samples(before), _samples(after)
    found: list[Change] = []
    for figure in one | two:
        a, b = (statistics.mean(side[figure]) if figure in side else None for side in (one, two))
        if a is None or b is None:
            found.append(Change(figure, a, b, "new" if a is None else "gone"))
        # Where more is better, any change is reported: a loss of even 0.1% matters.
        elif a != b and (abs(b - a) > threshold * abs(a) or any(word in figure for word in _MORE_IS_BETTER)):
            margin = margin_of(one[figure], two[figure])
            verdict = "unsure" if abs(b - a) <= (margin or 0) else _verdict(figure, b - a)
            found.append(Change(figure, a, b, verdict, margin))
    order = {"worse": 0, "better": 1, "other": 2, "unsure": 3, "new": 4, "gone": 5}
    return sorted(found, key=lambda change: (order[change.verdict], -abs(change.relative or 0.0), change.figure))


def _verdict(figure: str, difference: float) -> str:
    last = figure.rpartition("/")[2]
    if any(word in last for word in _MORE_IS_BETTER):
        return "better" if difference > 0 else "worse"
    if any(word in figure for word in _LESS_IS_BETTER) and last != "n":
        return "better" if difference < 0 else "worse"
    return "other"


def margin_of(*samples: Sequence[float]) -> float | None:
    """Return half the 95 % confidence interval of one mean, or of the difference of two; None for a single value."""
    if min(map(len, samples)) < 2:
        return None
    parts = [(statistics.variance(values) / len(values), len(values) - 1) for values in samples]
    variance = sum(part for part, _ in parts)
    if not variance:
        return 0.0
    freedom = int(1e-9 + 1 / sum((part / variance) ** 2 / degrees for part, degrees in parts))
    # Beyond the table: Abramowitz and Stegun, 26.7.5.
    t = _T_95[freedom - 1] if freedom <= 4 else 1.96 + 2.372 / freedom + 2.822 / freedom**2 + 2.556 / freedom**3
    return t * math.sqrt(variance)


class FigureReading(NamedTuple):
    """One number of a summary: at the ``path`` topics/news/latency_ms/p99, with the ``name`` latency_p99_ms."""

    path: str
    name: str
    labels: tuple[tuple[str, str], ...]
    value: float


def readings(
    value: object, path: str = "", words: tuple[str, ...] = (), labels: tuple[tuple[str, str], ...] = ()
) -> Iterator[FigureReading]:
    """Yield all numbers of a summary."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        if path not in _SIZES and math.isfinite(value):
            name = re.sub(r"_(ms|s)_(\w+)$", r"_\2_\1", "_".join(words).removeprefix("topics_"))
            yield FigureReading(path, name.replace("_n_ms", "_n"), labels, float(value))
    elif _is_object(value):
        for key, inner in value.items():
            if key == "slowest":  # the jobs of a batch are examples, and no figures
                continue
            yield from readings(inner, f"{path}/{key}" if path else key, (*words, key), labels)
    elif _is_array(value):
        items: list[tuple[dict[str, object], tuple[tuple[str, str], ...]]] = [
            (item, tuple((key, str(item[key])) for key in _LABELS if key in item)) for item in filter(_is_object, value)
        ]
        uses = Counter(mine for _, mine in items)
        for item, mine in items:
            if uses[mine] > 1 and "broker" in item:  # its id differs between runs, so it is a label only where needed
                mine += (("broker", str(item["broker"])),)
            # The namespace of a queue is its realm, which differs between the runs of one experiment.
            yield from readings(
                item, "/".join([path, *(text for key, text in mine if key != "namespace")]), words, mine
            )


def _is_object(value: object) -> TypeGuard[dict[str, object]]:
    return isinstance(value, dict)


def _is_array(value: object) -> TypeGuard[list[object]]:
    return isinstance(value, list)


def _samples(summaries: Sequence[object]) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {}
    for summary in summaries:
        for reading in readings(summary):
            found.setdefault(reading.path, []).append(reading.value)
    return found


@dataclass(frozen=True, slots=True)
class FailRule:
    """A bound on a figure, by name or path: ``latency_p99_ms>200``; or on its change: ``latency_p99_ms>+10%``."""

    figure: str
    comparison: str
    bound: float
    is_relative: bool

    @classmethod
    def parse(cls, text: str, *, may_be_relative: bool = True) -> Self:
        """Read a rule. Raises ``ValueError``."""
        found = re.fullmatch(r"(.*?\S)\s*+([<>]=?)\s*+([+-]?)(\d++\.?\d*+|\.\d+)(%?)", text.strip())
        if found is None:
            raise ValueError(f"{text} is not a rule: write 'latency_p99_ms>200' or 'reliability<99.9%', in quotes")
        figure, comparison, sign, number, percent = found.groups()
        if sign and percent and not may_be_relative:
            raise ValueError(f"{text} is about a change: that needs two reports, and `dep2p trace compare`")
        return cls(figure, comparison, float(sign + number + ("e-2" if percent else "")), bool(sign and percent))

    def holds(self, value: float) -> bool:
        """Whether a value is beyond the bound."""
        return "=" in self.comparison if value == self.bound else (value > self.bound) == (">" in self.comparison)


def failures(rules: Sequence[FailRule], before: Sequence[object], after: Sequence[object]) -> list[str]:
    """Return a sentence for each figure whose mean in ``after``, or whose sure change, is beyond a bound.

    Raises ``ValueError`` for a rule that fits no figure: a gate that checks nothing must not pass.
    """
    names = {reading.path: reading.name for summary in after for reading in readings(summary)}
    old, new = _samples(before), _samples(after)
    found: list[str] = []
    for rule in rules:
        paths = [path for path in names if rule.figure in (path, names[path]) and (path in old or not rule.is_relative)]
        if not paths:
            close = difflib.get_close_matches(rule.figure, sorted(set(names.values())), cutoff=0.3)
            raise ValueError(f"the reports have no value of {rule.figure}; they have: {', '.join(close)}, …")
        for path in paths:
            value = statistics.mean(new[path])
            if not rule.is_relative:
                if rule.holds(value):
                    found.append(f"{path} is {value:g} {rule.comparison} {rule.bound:g}")
                continue
            was = statistics.mean(old[path])
            change = (value - was) / abs(was) if was else math.copysign(math.inf, value)
            if abs(value - was) > (margin_of(old[path], new[path]) or 0) and rule.holds(change):
                found.append(f"{path} changed by {change:+.1%} {rule.comparison} {rule.bound:+.1%}")
    return found
