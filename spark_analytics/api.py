"""Reports of traces for programs and notebooks; docs/howto/traces.md has a tour.

Example::

    report = analyze("traces", selection=TraceSelection(topics=["news"]))
    report.figures["topics"][0]["reliability"]
    report.tables["links"].nlargest(5, "delay_max")
"""

import contextlib
import dataclasses
import tempfile
from collections.abc import Sequence
from pathlib import Path

from dep2p.base.files.home_paths import home_path, home_place
from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.findings.why import MessageStory, published_ids, story_of
from dep2p.spark_analytics.follow import FollowOptions, follow, stored_silver
from dep2p.spark_analytics.job import ReportOptions, check_places, check_urls, default_title, report_of
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, analyse
from dep2p.spark_analytics.metrics.selection import SelectionError, TraceSelection
from dep2p.spark_analytics.output import TraceReport, claimed
from dep2p.spark_analytics.request import InputError

__all__ = [
    "InputError",
    "MessageStory",
    "SelectionError",
    "TraceReport",
    "TraceSelection",
    "analyze",
    "pipeline",
    "why",
]


def analyze(
    *places: str | Path,
    selection: TraceSelection | None = None,
    settle_s: float = 3.0,
    message: str | None = None,
    correct_clocks: bool = True,
    engine: AnalysisEngine | None = None,
    silver: str | None = None,
) -> TraceReport:
    """Analyse the trace files in these directories, and return the report without writing it.

    - ``settle_s``: seconds that a node must stay subscribed after a publish to be due the message.
    - ``message``: the id of the message whose tree is drawn; None for the slowest.
    - ``engine``: None for this process, or ``SparkEngine(session)`` of `dep2p.spark_analytics.dataframes`.
    - ``silver``: where the decoded events stay; None for a temporary directory, which a cluster cannot reach.

    Raises `InputError` without events, `SelectionError`, ``OSError``, and what Spark raises.
    """
    given, engine = [home_place(place) for place in places], engine or LocalEngine()
    silver = silver and home_place(silver)
    file_errors = check_places(given)
    options = AnalysisOptions(
        settle_s=settle_s, message=message, correct_clocks=correct_clocks, selection=selection or TraceSelection()
    )
    with contextlib.ExitStack() as stack:
        silver = silver or stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-traces-")) + "/silver"
        engine.compact(given, silver)
        file_errors += check_urls(engine, given)
        return report_of(engine, silver, ReportOptions(options, default_title(given)), file_errors)


def pipeline(
    *places: str | Path,
    engine: AnalysisEngine,
    out: str | Path = "report",
    once: bool = False,
    every_s: float = 10.0,
    delta: str | None = None,
    groups: Sequence[str] = (),
) -> None:
    """Do what ``dep2p trace pipeline`` does: add new trace files to the table in ``out``, and update its report.

    It runs until ``KeyboardInterrupt``; with ``once``, until the files that are there have been read.
    ``delta`` and ``groups`` are its ``--delta`` and ``--group``. Other arguments and errors are those of `analyze`.
    """
    given, folder = [home_place(place) for place in places], home_path(out)
    options = ReportOptions(AnalysisOptions(groups=groups), default_title(given))
    following = FollowOptions(once, 2_000, every_s, delta=delta and home_place(delta))
    with claimed(folder):
        follow(engine, given, folder, options, following)


def why(
    message: str,
    *places: str | Path,
    settle_s: float = 3.0,
    engine: AnalysisEngine | None = None,
    silver: str | None = None,
) -> MessageStory:
    """Return the way of a message: its tree, where it was late or lost and why, and the programs that got it.

    ``message``: the id that a command printed for a publish, a reliable message or a queued one, or a trace's base64.
    A place may also be the ``--silver`` of an earlier report or the ``--out`` of a follower, which saves the decoding.
    Arguments and errors are those of `analyze`. Example: ``why(report.tables["spread"]["msg"][0], "traces").lost``.
    """
    given, silver = [home_place(place) for place in places], silver and home_place(silver)
    engine, tables = engine or LocalEngine(), [stored_silver(place) for place in given]
    with contextlib.ExitStack() as stack:
        if tables and all(tables):
            decoded, file_errors = [each for one in tables for each in one], []
        else:
            file_errors = check_places(given)
            decoded = [silver or stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-traces-")) + "/silver"]
            engine.compact(given, decoded[0])
        options = AnalysisOptions(settle_s=settle_s, message=message)
        found = report_of(engine, decoded, ReportOptions(options), file_errors).analysis
        story = story_of(message, found)
        if story.steps and len(ids := published_ids(found)) == 1:
            published = analyse(engine, decoded, dataclasses.replace(options, message=ids[0]))
            if len(published.tables["story"]):
                return dataclasses.replace(story_of(ids[0], published), message=message, steps=story.steps)
        return story
