"""The seam between an analysis and the machines that compute it."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from dep2p.spark_analytics.kernels.partials import Tables
from dep2p.spark_analytics.kernels.stages import SilverPass
from dep2p.traces.places import S3Place

WriteBatch = Callable[[int], None]
"""Writes the pending batch with this number, and returns when its directory is complete."""


@dataclass(frozen=True, slots=True)
class FileStream:
    """A stream of batches. ``pending`` gets the list of pieces of each, in a file named by its number."""

    pending: Path
    checkpoint: Path
    batch_place: Callable[[int], str]


class AnalysisEngine(Protocol):
    """Runs kernels over files. All engines give the same rows, in any order."""

    name: str

    def describe(self) -> str:
        """Name the engine for the readers of a report."""
        ...

    def sizes(self, places: Sequence[str]) -> dict[str, int]:
        """List the trace files in these places, with their sizes. Raises ``OSError``."""
        ...

    def store_of(self, place: str) -> S3Place | None:
        """Return the store at a URL if the engine reads it with pyarrow, so that a follower may list it in parts."""
        ...

    def compact(self, places: Sequence[str], silver: str) -> None:
        """Decode the trace files in ``places``, and write (or replace) the place ``silver``.

        Raises ``FileExistsError`` when it holds other files, and ``OSError``.
        """

    def run(self, silver: Sequence[str], work: SilverPass) -> Tables:
        """Run a pass over these places of silver, and return its merged results; none when they have no files."""
        ...

    def each(self, call: Callable[[Sequence[str]], str], tasks: Sequence[Sequence[str]]) -> list[str]:
        """Call a kernel on the workers with each list of files, at least once; return one result for each."""
        ...

    def follow(self, stream: FileStream) -> AbstractContextManager[WriteBatch]:
        """Start turning the batches of a stream into silver."""
        ...
