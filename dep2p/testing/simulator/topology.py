"""Distances between nodes, and the links among them."""

import csv
import math
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, Literal

from dep2p.base.files.bounded_files import STATE_FILE_BYTES_MAX, read_text

_LATENCY_MAX_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Latency:
    """A distribution of one-way delays; each link draws its own once, so that RPCs on it stay in order.

    - ``fixed``: ``first`` for all;
    - ``uniform``: between ``first`` and ``second``;
    - ``lognormal``: median ``first``, sigma ``second`` (0.5: one link in twenty above 2.3 times the median); capped at
      5 s;
    - ``map``: ``regions[a][b]`` from a dialer in region a to a node in region b; nodes go to the regions in turn.

    Times in seconds.
    """

    kind: Literal["fixed", "uniform", "lognormal", "map"] = "uniform"
    first: float = 0.010
    second: float = 0.150
    regions: tuple[tuple[float, ...], ...] = ()

    def __post_init__(self) -> None:
        if (self.kind == "map") != bool(self.regions) or any(len(row) != len(self.regions) for row in self.regions):
            raise ValueError("a map of latencies must have a row and a column for each region")
        if not all(0 <= delay <= _LATENCY_MAX_S for row in ((self.first, self.second), *self.regions) for delay in row):
            raise ValueError(f"a latency must be between 0 and {_LATENCY_MAX_S:g} s")
        if self.kind == "uniform" and self.second < self.first:
            raise ValueError("a uniform latency goes from the smaller to the larger")

    def draw(self, rng: Random, dialer: int = 0, other: int = 0) -> float:
        """Draw the delay in seconds of the link between two nodes, given by their numbers."""
        if self.regions:
            return self.regions[dialer % len(self.regions)][other % len(self.regions)]
        if self.kind == "fixed":
            return self.first
        if self.kind == "uniform":
            return self.first + (self.second - self.first) * rng.random()
        return min(self.first * math.exp(self.second * rng.gauss(0.0, 1.0)), _LATENCY_MAX_S)

    @classmethod
    def parse(cls, text: str) -> "Latency":
        """Parse ``fixed:50``, ``uniform:10:150`` or ``lognormal:60:0.5`` (milliseconds; sigma has no unit).

        ``map:FILE`` reads a square table of milliseconds in CSV. Raises ``ValueError`` with a message for the user.
        """
        kind, *numbers = text.split(":")
        if kind == "map":
            try:
                return cls("map", regions=_seconds_table(read_text(Path(text[4:]), STATE_FILE_BYTES_MAX)))
            except (OSError, ValueError) as error:
                raise ValueError(f"invalid latency {text!r}: {error}") from None
        try:
            values = [float(number) for number in numbers]
            if kind == "fixed":
                (first,) = values
                return cls("fixed", first / 1_000, 0.0)
            first, second = values
            if kind == "uniform":
                return cls("uniform", first / 1_000, second / 1_000)
            if kind == "lognormal":
                return cls("lognormal", first / 1_000, second)
        except ValueError as error:
            raise ValueError(
                f"invalid latency {text!r} ({error}): write fixed:50, uniform:10:150 or lognormal:60:0.5"
            ) from None
        raise ValueError(f"invalid latency {text!r}: write fixed:50, uniform:10:150 or lognormal:60:0.5")


def random_graph(nodes: int, degree: int, rng: Random) -> list[tuple[int, int]]:
    """Return links (dialer, dialed): each node dials ``degree // 2`` others that it is not linked to, at random.

    So a node has about ``degree`` links, half of them its own. In a small network it dials all nodes that are left.
    """
    linked: list[dict[int, None]] = [{} for _ in range(nodes)]
    links: list[tuple[int, int]] = []
    for number in range(nodes):
        for _ in range(max(1, degree // 2)):
            if len(linked[number]) >= nodes - 1:
                break
            other = number
            while other == number or other in linked[number]:
                other = rng.randrange(nodes)
            linked[number][other] = None
            linked[other][number] = None
            links.append((number, other))
    return links


def _seconds_table(text: str) -> tuple[tuple[float, ...], ...]:
    """Read milliseconds that are separated by commas, semicolons or tabs. Raises ``ValueError`` with the line."""
    separator = next((each for each in ";,\t" if each in text), ",")
    rows: list[tuple[float, ...]] = []
    for number, line in enumerate(text.split("\n"), 1):
        cells = line.rstrip(f"{separator} ")
        try:
            if cells:
                rows.append(tuple(float(ms) / 1_000 for ms in next(csv.reader([cells], delimiter=separator))))
        except ValueError, csv.Error:
            raise ValueError(
                f"line {number} is {line[:60]!r}: write only milliseconds like 1.5, without titles or empty cells"
            ) from None
    return tuple(rows)
