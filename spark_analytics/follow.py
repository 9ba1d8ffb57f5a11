"""Follow trace directories while they grow: raw files become silver exactly once, the report is made anew on top.

Each micro-batch is written to ``silver/batch=<id>/``, with overwrite: a batch that a crash interrupted is written again
under the same id. Readers take the batches that the checkpoint lists as committed, nothing else.
The first pass reads each batch once. A selection of time is the watermark: the second pass skips older events of
pub/sub. Without one, a file counts whenever it appears, however old its events are.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from dep2p.spark_analytics.engines.interface import AnalysisEngine, FileStream
from dep2p.spark_analytics.ingest.check import listing_errors, unfinished_files
from dep2p.spark_analytics.ingest.silver import is_local
from dep2p.spark_analytics.job import JobResult, ReportOptions, check_places, report
from dep2p.spark_analytics.metrics.analysis import RunningSurvey
from dep2p.spark_analytics.metrics.selection import SelectionError
from dep2p.spark_analytics.output import check_out
from dep2p.spark_analytics.request import InputError, JobError
from dep2p.traces.files import trace_files

CHECKPOINT: Final = "checkpoint"
SILVER: Final = "silver"


def batch_place(out: Path, number: int) -> str:
    """Return the place of a batch of silver."""
    return str(out / SILVER / f"batch={number}")


def committed(out: Path) -> list[int]:
    """Return the batches that are done, by the checkpoint."""
    commits = out / CHECKPOINT / "commits"
    return sorted(int(path.name) for path in commits.iterdir() if path.name.isdigit()) if commits.is_dir() else []


@dataclass(frozen=True, slots=True)
class FollowOptions:
    """``once``: read the files that are there, then end. Times in seconds."""

    once: bool = False
    files_per_batch: int = 200
    trigger_s: float = 2.0
    report_every_s: float = 30.0


def followed_by(out: Path) -> str | None:
    """Return the name of the engine that wrote the checkpoint, if there is one."""
    return "spark" if (out / CHECKPOINT / "offsets").exists() else "local" if committed(out) else None


def follow(
    engine: AnalysisEngine,
    places: Sequence[str],
    out: Path,
    options: ReportOptions,
    following: FollowOptions = FollowOptions(),
    *,
    on_report: Callable[[JobResult], None] = lambda result: None,
) -> JobResult | None:
    """Run until interrupted (or, with ``once``, until all is read), and make the report anew when there is more.

    Started again with the same ``out``, it continues at its place, also after a crash. Raises `InputError` when a place
    does not exist, or when silver that was read is gone, and what Spark raises.
    """
    check_out(out)
    if (earlier := followed_by(out)) not in (None, engine.name):
        tries = (f"--engine {earlier}", f"remove {out / CHECKPOINT} and {out / SILVER} to read all files again")
        raise JobError(
            f"the engine {earlier} wrote {out / CHECKPOINT}; {engine.name} cannot go on from it", "D1001", *tries
        )
    try:
        check_places(places)
    except InputError as error:
        if any(is_local(place) and not Path(place).is_dir() for place in places):
            raise
        options.say(f"{error}" + ("" if following.once else ": waiting for some"))
    stream = FileStream(
        places,
        out / CHECKPOINT,
        partial(batch_place, out),
        following.once,
        following.files_per_batch,
        following.trigger_s,
    )
    options = replace(options, survey=RunningSurvey(), refresh_s=None if following.once else following.report_every_s)
    reported, ended = 0, False
    result: JobResult | None = None
    next_s = time.monotonic() + following.report_every_s if following.once else 0.0
    try:
        with engine.follow(stream) as advance:
            while not ended:
                ended = advance()
                done = len(committed(out))
                if done == reported and not (ended and done and result is None):
                    continue
                if not ended and time.monotonic() < next_s:
                    continue
                reported = done
                options.say(f"{done} batches read")
                local = [Path(place) for place in places if is_local(place)]
                faults = listing_errors(trace_files(local)) + unfinished_files(local)
                silver = committed_places(out)
                try:
                    result = report(engine, silver, out, options, faults)
                    on_report(result)
                except (InputError, SelectionError) as error:
                    if ended:
                        raise
                    options.say(f"{error}: waiting for more files")
                next_s = time.monotonic() + following.report_every_s
    except KeyboardInterrupt:
        if following.once:
            raise
    return result


def committed_places(out: Path) -> list[str]:
    """Return the silver of the batches that are done. Raises `InputError` when one is gone."""
    places = [batch_place(out, number) for number in committed(out)]
    gone = [place for place in places if not os.path.isdir(place)]
    if gone:
        raise InputError(
            f"{gone[0]} is gone, though it was made by {out / CHECKPOINT}: remove {out / CHECKPOINT} and "
            f"{out / SILVER} to read all files again"
        )
    return places
