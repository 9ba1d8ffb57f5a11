"""``spark-submit … dep2p/spark_analytics/__main__.py DIR… --out DIR``: the documented entry point on a cluster.

``python -m dep2p.spark_analytics`` is the same; it has the options of ``dep2p trace analyze``.
"""

import argparse
import dataclasses
import json
import os
import sys
import tempfile
from functools import partial
from pathlib import Path

from dep2p.errors.outside_text import printable
from dep2p.spark_analytics.job import JobResult
from dep2p.spark_analytics.launch import launch
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest
lazy from dep2p.spark_analytics.ingest.sample import write_sample


def parser() -> argparse.ArgumentParser:
    """Return a parser with an option for each field of a request."""
    made = argparse.ArgumentParser(
        prog="dep2p.spark_analytics", description="A report of dep2p traces.", epilog="See: dep2p trace analyze --help"
    )
    made.add_argument("places", nargs="+", help="trace directories, or URLs that Spark reads (s3a://…)")
    made.add_argument("--json", action="store_true")
    for field in dataclasses.fields(AnalysisRequest)[1:]:
        option = field.metadata["option"]
        add = partial(made.add_argument, *option.flags(field.name), help=option.text)
        if field.default is False:
            add(action="store_true")
        elif field.default == ():
            add(action="append", metavar=option.metavar)
        else:
            add(type=str if isinstance(field.default, str | None) else type(field.default), metavar=option.metavar)
    made.set_defaults(
        master=os.environ.get("MASTER"), engine="spark" if "PYSPARK_GATEWAY_PORT" in os.environ else "auto"
    )
    return made


def main(arguments: list[str]) -> int:
    """Run the job that the arguments name; return 2 for wrong options, 1 for other errors and for ``--fail-on``."""
    if arguments == ["--train"]:
        return _train()
    given = vars(parser().parse_args(arguments))
    as_json = given.pop("json")

    def show(result: JobResult) -> None:
        if as_json:
            print(json.dumps(result.as_object()), flush=True)
        _say(f"report: {result.report}")

    try:
        request = AnalysisRequest.parsed(**given)
        request.check(launch(request, _say, show).figures)
    except AnalysisError as error:
        _say(f"error: {error}")
        for line in [*([f"cause: {error.cause}"] if error.cause else []), *(f"try:   {one}" for one in error.tries)]:
            _say(f"  {line}")
        return 2 if error.code == "D1001" else 1
    return 0


def _say(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)


def _train() -> int:
    """Make a small report, so that the JVM lists the classes that reports load."""
    with tempfile.TemporaryDirectory(prefix="dep2p-train-") as scratch:
        write_sample(Path(scratch) / "traces")
        return main([f"{scratch}/traces", "--out", f"{scratch}/report", "--master", "local[2]", "--memory", "1g"])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
