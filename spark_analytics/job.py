"""The job: trace directories in, a report directory out. The command line and ``spark-submit`` both run it."""

import contextlib
import itertools
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Final

from dep2p.base.files.presence import exists, is_dir
from dep2p.spark_analytics.engines.compact import foreign_in
from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.findings.attacks import suspects
from dep2p.spark_analytics.findings.findings import findings
from dep2p.spark_analytics.findings.model import Finding
from dep2p.spark_analytics.findings.why import steps_of
from dep2p.spark_analytics.ingest.check import FileError, listing_errors, repacked_errors, unfinished_files
from dep2p.spark_analytics.ingest.silver import is_local
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, NothingToAnalyse, RunningSurvey, analyse
from dep2p.spark_analytics.metrics.figures import Figures
from dep2p.spark_analytics.metrics.summary import summary
from dep2p.spark_analytics.output import REPORT, TraceReport, claimed, write_out
from dep2p.spark_analytics.queries import NamedQuery
from dep2p.spark_analytics.request import InputError
from dep2p.traces.files import files_below, is_repacked, parse_file_name, trace_files
lazy from dep2p.spark_analytics.engines.spark_input import TraceSource
lazy from dep2p.spark_analytics.table.sql import answers_in_report, session_of

COMPACTED: Final = "compacted"
"""Silver of one report, while it is made. Not that of `dep2p.spark_analytics.follow`, which may share the directory."""
_ERRORS: Final = 20
SMALL_BYTES_MAX: Final = 256 << 20
"""Bytes of a small input, about 18 million events. Up to this size the local engine is the default."""


def _silent(text: str) -> None:
    """Print nothing."""


@dataclass(frozen=True, slots=True)
class ReportOptions:
    """``say`` gets a line of text for each step of the work. ``refresh_s``: the page reloads itself at this interval.

    ``survey``: keeps results from one report of growing silver to the next. ``queries``: further cards and
    figures; they need Spark.
    """

    analysis: AnalysisOptions = AnalysisOptions()  # noqa: RUF009  frozen
    title: str = "Traces"
    say: Callable[[str], None] = _silent
    csv: bool = False
    refresh_s: float | None = None
    survey: RunningSurvey | None = None
    queries: Sequence[NamedQuery] = ()


def default_title(places: Sequence[str]) -> str:
    """Name the places, except one whose name says only that it has traces."""
    named = [each for each in places if PurePath(each).name not in ("trace", "traces")]
    return f"Trace report: {', '.join(named)}" if named else "Trace report"


@dataclass(frozen=True, slots=True)
class JobResult:
    """The files and figures of one report."""

    out: Path
    figures: Figures
    findings: list[Finding]
    engine: str
    seconds: dict[str, float] = field(default_factory=dict)

    @property
    def report(self) -> Path:
        """The HTML file."""
        return self.out / REPORT

    def as_object(self) -> dict[str, object]:
        """Return the object that ``--json`` prints."""
        listed = [item.as_object() for item in self.findings]
        return {
            "report": str(self.report),
            "engine": self.engine,
            "seconds": self.seconds,
            "findings": listed,
            "summary": self.figures,
        }


def is_small(places: Sequence[str]) -> bool:
    """Whether all input is local, and no larger than `SMALL_BYTES_MAX`."""
    if not all(is_local(place) for place in places):
        return False
    with contextlib.suppress(FileNotFoundError):  # `check_places` says so
        paths = (path for place in {*map(Path, places)} for path in (files_below(place) if is_dir(place) else [place]))
        sizes = (path.stat().st_size for path in paths if path.name[0] not in "._" and exists(path))
        return all(total <= SMALL_BYTES_MAX for total in itertools.accumulate(sizes))  # lists no more than it must
    return True


def check_places(places: Sequence[str]) -> list[FileError]:
    """Look at local input. Raises `InputError` when there is none."""
    local = [Path(place) for place in places if is_local(place)]
    try:
        files = trace_files(local)
    except FileNotFoundError as error:
        raise InputError(str(error)) from None
    skipped = unfinished_files(local)
    skipped += repacked_errors(path for place in local for path in files_below(place, is_repacked))
    if not files and len(local) == len(places):
        names = ", ".join(map(str, local)) or "no directory"
        raise InputError(f"no trace files (*.ndjson.zst) in {names}" + "".join(f"; {one.text}" for one in skipped[:1]))
    found = listing_errors(files)
    if files and len(local) == len(places) and len([item for item in found if item.kind == "empty-file"]) == len(files):
        raise InputError(f"all {len(files)} trace files are empty, the first is {files[0]}")
    return found + skipped


def check_urls(engine: AnalysisEngine, places: Sequence[str]) -> list[FileError]:
    """Name the files that are left out of the places which only Spark can list."""
    urls = [place for place in places if not is_local(place)]
    if not urls or engine.name != "spark":
        return []
    return repacked_errors(TraceSource(session_of(engine)).repacked(urls))


def run(
    engine: AnalysisEngine,
    places: Sequence[str],
    out: Path,
    options: ReportOptions = ReportOptions(),
    *,
    silver: str | None = None,
) -> JobResult:
    """Check the input, lock ``out``, and `make_report`. Raises ``AnalysisError``, ``OSError``, and the engine's
    errors."""
    faults = check_places(places)
    with claimed(out):
        return make_report(engine, places, out, options, silver, faults)


def make_report(
    engine: AnalysisEngine,
    places: Sequence[str],
    out: Path,
    options: ReportOptions,
    silver: str | None,
    faults: Sequence[FileError],
) -> JobResult:
    """Compact, analyse, report. ``silver``: where its tables stay; None for ``out/compacted``, removed afterwards."""
    started = time.perf_counter()
    place = silver or str(out / COMPACTED)
    options.say("compacting")
    try:
        engine.compact(places, place)
        compacted = time.perf_counter() - started
        result = report(engine, place, out, options, [*faults, *check_urls(engine, places)])
    finally:
        if silver is None and not foreign_in(place):
            shutil.rmtree(place, ignore_errors=True)
    result.seconds["compact"] = round(compacted, 3)
    result.seconds["all"] = round(time.perf_counter() - started, 3)
    return result


def report(
    engine: AnalysisEngine, silver: str | Sequence[str], out: Path, options: ReportOptions, faults: Sequence[FileError]
) -> JobResult:
    """Turn silver into the files of a report."""
    made = report_of(engine, silver, options, faults)
    options.say("writing the report" + "".join(f"; {it.text}" for it in made.findings if it.kind == "many-topics"))
    write_out(out, made, csv=options.csv, refresh_s=options.refresh_s)
    return JobResult(out, made.figures, made.findings, engine.name, dict(made.analysis.seconds))


def report_of(
    engine: AnalysisEngine, silver: str | Sequence[str], options: ReportOptions, faults: Sequence[FileError]
) -> TraceReport:
    """Turn silver into a report in memory. Raises `InputError` without events, or without the wanted message."""
    survey = options.survey or (RunningSurvey() if options.queries else None)
    try:
        found = analyse(engine, silver, options.analysis, options.say, survey)
    except NothingToAnalyse as error:
        first = "".join(f": {fault.text}" for fault in [*faults, *error.faults][:1])
        raise InputError(f"the trace files hold no event that can be read{first}") from None
    message = options.analysis.message
    if message is not None and not len(found.tables["story"]) and not steps_of(message, found):
        raise InputError(
            f"no message {message} in the trace: it was sent at another time or by nodes without a trace, or sampling "
            "left it out. `dep2p trace cat -k publish -k delivery -k queue` lists ids"
        )
    growing = (parse_file_name(Path(fault.path).name[1:]) for fault in faults if fault.kind == "unfinished")
    found.growing = {name.node for name in growing if name is not None}
    found.tables["suspects"] = suspects(found)
    figures = summary(found)
    if options.queries:
        options.say("running the queries")
        places = [silver] if isinstance(silver, str) else silver
        found.answers = answers_in_report(engine, places, options.queries, options.analysis, found, survey)
        figures["query"] = {answer.query.name: answer.figures() for answer in found.answers}
        figures["query_rows"] = {answer.query.name: answer.count for answer in found.answers}
    faults = [*faults, *found.file_errors]
    figures["input"]["files_left_out"] += len({fault.path for fault in faults if fault.is_lost})
    listed = findings(found, figures) + of_files(faults)
    figures["findings"] = {level: sum(item.level == level for item in listed) for level in ("bad", "look", "note")}
    current = [item.level for item in listed if item.is_current]
    figures["findings"] |= {"current": len(current), "current_bad": current.count("bad")}
    return TraceReport(found, figures, listed, options.title, engine.describe())


def of_files(items: Sequence[FileError]) -> list[Finding]:
    """Return faults of files as findings; many of a kind are counted together."""
    result: list[Finding] = []
    for kind in dict.fromkeys(item.kind for item in items):
        of_kind = [item for item in items if item.kind == kind]
        result += [Finding("note", kind, item.text, item.path) for item in of_kind[:_ERRORS]]
        if len(of_kind) > _ERRORS:
            result.append(Finding("note", kind, f"… and {len(of_kind) - _ERRORS:,} more such files"))
    return result
