"""The options of an analysis, and its errors. The command line and ``spark-submit`` share them. Loads no library."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, Self

lazy import msgspec

from dep2p.errors.pickling import reduce_error
from dep2p.spark_analytics.metrics.selection import ROWS_MAX, TraceSelection, parse_time, pattern_regex
lazy from dep2p.spark_analytics.compare import FailRule, failures
lazy from dep2p.spark_analytics.queries import NamedQuery, parse_queries


class AnalysisError(Exception):
    """An analysis did not end with a report: the text, a D-``code``, the ``cause`` if known, and what to try."""

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    def __init__(self, text: str, code: str, *tries: str, cause: str = "") -> None:
        super().__init__(text)
        self.code: str = code
        self.tries: tuple[str, ...] = tries
        self.cause: str = cause


class InputError(AnalysisError):
    """There is no input to analyse, or it cannot be found; the text says what to do."""

    def __init__(self, text: str) -> None:
        super().__init__(text, "D7001")


class EngineName(StrEnum):
    """Engines of an analysis."""

    AUTO = "auto"
    LOCAL = "local"
    SPARK = "spark"


class RequestOption(NamedTuple):
    """How a field of a request shows on a command line: its help, the name of its value, a short flag, a minimum."""

    text: str
    metavar: str | None
    short: str | None
    lowest: int | None

    def flags(self, name: str) -> list[str]:
        """Return the flags of the field with this name."""
        return ["--" + name.replace("_", "-"), *filter(None, [self.short])]


def _option[Value](
    default: Value, text: str, metavar: str | None = None, *, short: str | None = None, lowest: int | None = None
) -> Value:
    return field(default=default, metadata={"option": RequestOption(text, metavar, short, lowest)})


@dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisRequest:
    """The options of ``dep2p trace analyze`` under their names there. Raises `AnalysisError` when they contradict."""

    places: Sequence[str]
    out: Path = _option(Path("report"), "The directory to write the report to.", "DIR", short="-o")  # noqa: RUF009  a field
    topic: Sequence[str] = _option((), "Only this topic (may be repeated).", "NAME")
    group: Sequence[str] = _option(
        (), "Report the topics that match this pattern as one, such as 'sensors.>' (may be repeated).", "PATTERN"
    )
    node: Sequence[str] = _option((), "Only events at this node; part of its id is enough.", "ID")
    peer: Sequence[str] = _option((), "Only events that name this peer.", "ID")
    since: str | None = _option(
        None, "Start at a time (2026-01-31T12:00, UTC), or this long from the start (90) or the end (-5m).", "TIME"
    )
    until: str | None = _option(None, "End at this time, written as for --since.", "TIME")
    fail_on: Sequence[str] = _option(
        (),
        "Exit with 1 if this condition holds: 'latency_p99_ms>200', or 'findings_current>0' for what is wrong now "
        "(may be repeated).",
        "RULE",
    )
    query: Sequence[str] = _option(
        (),
        "Add a query's result to the report and to the figures for --fail-on: NAME=SQL, or FILE.sql (may be repeated).",
        "QUERY",
    )
    csv: bool = _option(False, "Also write the tables as CSV.")
    engine: EngineName = _option(  # noqa: RUF009  a field
        EngineName.AUTO, "local needs no JVM; auto takes it up to 256 MB of files, then spark."
    )
    master: str | None = _option(None, "Spark's master: local[2], spark://host:7077, …")
    remote: str | None = _option(None, "Use a Spark Connect server (sc://…) instead of a master.", "URL")
    memory: str | None = _option(None, "The heap size of the local JVM, such as 4g.", "SIZE")
    settle: float = _option(
        3.0, "How long a node must stay subscribed to count as an expected receiver of a message.", "TIME", lowest=0
    )
    message: str | None = _option(None, "The message (base64) whose tree is drawn.", "ID")
    title: str | None = _option(None, "The title of the report.")
    silver: str | None = _option(None, "Keep the compacted tables here (on a cluster, use shared storage).", "PLACE")
    conf: Sequence[str] = _option((), "A Spark setting (may be repeated), such as jars or executors.", "KEY=VALUE")
    no_clocks: bool = _option(False, "Do not correct clocks.")
    follow: bool = _option(
        False, "Keep analyzing new files until you press Ctrl-C; a restart resumes where it stopped.", short="-f"
    )
    once: bool = _option(False, "When following: process the new files, then exit.")
    every: float = _option(30.0, "When following: time between reports.", "TIME", lowest=1)
    files_per_batch: int = _option(200, "When following: how many files to commit in one batch.", lowest=1)
    keep_days: int = _option(0, "When following: days of events to keep in the table; 0 keeps all.", "DAYS", lowest=0)
    delta: str | None = _option(
        None, "When following: keep the events as a Delta Lake table in a directory or s3://BUCKET/PREFIX.", "PLACE"
    )
    upload: str | None = _option(None, "Copy each report to s3://BUCKET/PREFIX, or to a directory.", "URL")
    rows_max: int = _option(
        ROWS_MAX, "The maximum rows per table to hold in memory; the report lists truncated tables."
    )
    verbose: bool = _option(False, "Show Spark's own log.")

    @classmethod
    def parsed(cls, **given: object) -> Self:
        """Make a request of the values that a parser of these fields found; None stands for the default."""
        try:
            return msgspec.convert({name: value for name, value in given.items() if value is not None}, cls)
        except msgspec.ValidationError as error:
            raise AnalysisError(str(error), "D1001", "dep2p trace analyze --help") from None

    def __post_init__(self) -> None:
        settings = self.spark_settings()
        names = map(str, (*self.places, self.out, self.silver, self.title))
        not_text = next((name for name in names if name.encode(errors="replace").decode() != name), "")
        for is_wrong, text, advice in (
            (not_text, f"{not_text!r} is not valid UTF-8, which Arrow and Spark need", "use another name"),
            (self.once and not self.follow, "--once requires --follow", "dep2p trace analyze DIR --follow --once"),
            (
                self.follow and self.remote,
                "--follow runs where Spark's driver is, not over Spark Connect",
                "--master spark://…",
            ),
            (
                self.follow and self.silver,
                "--silver cannot be used with --follow, which keeps silver in its --out",
                "leave it out",
            ),
            (self.keep_days and not self.follow, "--keep-days requires --follow", "leave it out"),
            (self.delta is not None and not self.follow, "--delta requires --follow", "add --follow --once"),
            (
                self.delta and self._overlaps_out(Path(self.delta).expanduser().resolve()),
                "--delta needs a directory that the report does not use",
                f"--delta {self.out}/delta",
            ),
            (
                not all(map(pattern_regex, self.group)),
                "--group expects a pattern, with * for a word or > for the last words",
                "--group 'sensors.>'",
            ),
            (self.keep_days < 0, "--keep-days must be 0 or more", "--keep-days 30"),
            (self.follow and self.fail_on and not self.once, "--fail-on needs a run that ends", "add --once"),
            (
                not all(key.startswith("spark.") and value for key, value in settings.items()),
                "--conf expects spark.KEY=VALUE",
                "--conf spark.executor.memory=4g",
            ),
            ("spark.master" in settings, "--conf spark.master is not allowed: use --master", "--master URL"),
            (
                self.engine == "local" and self.needs_spark(),
                f"{self.needs_spark()} needs Spark, not --engine local",
                "leave out --engine",
            ),
            (self.rows_max < 100_000, "--rows-max must be 100000 or more", "--rows-max 20000000"),
            (not 0 <= self.settle < 1e9, "--settle must be 0 seconds or more", "--settle 3"),
            (
                not (1 <= self.every < 1e9 and self.files_per_batch >= 1),
                "--every and --files-per-batch must be 1 or more",
                "--every 30",
            ),
        ):
            if is_wrong:
                raise AnalysisError(text, "D1001", advice)
        try:
            self.selection()
            self.rules()
        except ValueError as error:
            raise AnalysisError(str(error), "D1001") from None

    def _overlaps_out(self, path: Path) -> bool:
        out = self.out.resolve()
        used = (out / name for name in ("silver", "checkpoint", "stream", "tables"))
        return out.is_relative_to(path) or any(map(path.is_relative_to, used))

    def needs_spark(self) -> str:
        """Return the first option or place that only Spark can serve, or ""."""
        options = [f"--{name}" for name in ("master", "remote", "memory", "conf", "query") if getattr(self, name)]
        return next(iter(options + [place for place in (*self.places, self.silver or "") if "://" in place]), "")

    def spark_settings(self) -> dict[str, str]:
        """Return ``conf`` by key."""
        return {key: value for key, _, value in (item.partition("=") for item in self.conf)}

    def selection(self) -> TraceSelection:
        """Return the part of the trace that counts."""
        since, until = (None if text is None else parse_time(text) for text in (self.since, self.until))
        return TraceSelection(self.topic, self.node, self.peer, since, until)

    def rules(self) -> list["FailRule"]:
        """Return the rules of ``fail_on``."""
        return [FailRule.parse(text, may_be_relative=False) for text in self.fail_on]

    def queries(self) -> list["NamedQuery"]:
        """Return the queries of ``query``, read from their files. Raises `AnalysisError`."""
        try:
            return parse_queries(self.query)
        except ValueError as error:
            raise AnalysisError(str(error), "D1001") from None

    def check(self, figures: object) -> None:
        """Raise `AnalysisError` when a rule of ``fail_on`` holds for these figures, or names none of them."""
        check_rules(self.rules(), [], [figures])


def check_rules(rules: Sequence["FailRule"], before: Sequence[object], after: Sequence[object]) -> None:
    """Raise `AnalysisError` when a rule holds for the summaries ``after``, or names no figure of them."""
    try:
        failed = failures(rules, before, after)
    except ValueError as error:
        raise AnalysisError(str(error), "D1001") from None
    if failed:
        raise AnalysisError("; ".join(failed[:10]) + (f"; {len(failed) - 10} more" if failed[10:] else ""), "D7013")
