"""`python -m bench.versus BASE PART…`: messages in this tree and in another commit, in alternating runs.

Both trees run this tree's benchmarks, each with its own daemons and clients. A run is the part's quick form,
without the other products. Each part's table is printed as soon as it is complete.
"""

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from bench.apps.benchmark import bodies, calls
from bench.harness.compare import QUICK, TINY, Run
from bench.harness.environment import describe
from bench.harness.processes import WorkerError
from bench.harness.report import Report, Result
from bench.hub.long_jobs import job_costs
from bench.idle import idle_costs
from bench.log.answer import answer
from bench.log.backlog import backlog
from bench.log.benchmark import log_rates
from bench.log.fleet import fleet
from bench.log.quiet import quiet_topics
from bench.log.subscribers import subscribers
from bench.mqtt.benchmark import mqtt_rates
from bench.queues.benchmark import single_job
from bench.upgrade.releases import export_commit

_ROOT: Final = Path(__file__).parents[1]
_HUB_READINGS: Final = 50_000
_PACKAGES: Final = ("bench", "cli", "dep2p", "gossipsub", "protocols")


async def _hub(run: Run) -> list[Result]:
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as folder:
        return await job_costs(run, Path(folder), 300 if run.effort is TINY else _HUB_READINGS)


class _Part(NamedTuple):
    measure: Callable[[Run], Awaitable[list[Result]]]
    runs: int
    """The default number of runs in each tree. Rates vary more between runs than CPU time and memory do."""


_PARTS: Final = {
    "log": _Part(log_rates, runs=6),
    "answer": _Part(answer, runs=2),
    "idle": _Part(idle_costs, runs=1),
    "subscribers": _Part(subscribers, runs=4),
    "fleet": _Part(fleet, runs=4),
    "quiet": _Part(quiet_topics, runs=3),
    "single": _Part(single_job, runs=3),
    "mqtt": _Part(partial(mqtt_rates, name="sites", brokers=2, levels=[1]), runs=4),
    "backlog": _Part(backlog, runs=1),
    "hub": _Part(_hub, runs=2),
    "calls": _Part(calls, runs=2),
    "bodies": _Part(bodies, runs=2),
}
_EFFORTS: Final = {"quick": QUICK, "tiny": TINY}


def print_part(part: str, effort: str) -> None:
    """Run one part in the tree of this process, and print its results as JSON."""
    results = trio.run(_PARTS[part].measure, Run(_EFFORTS[effort], has_peers=False))
    print(msgspec.json.encode(results).decode())


def _run_in(tree: Path, part: str, effort: str) -> list[Result]:
    command = [sys.executable, "-c", "import sys, bench.versus; bench.versus.print_part(*sys.argv[1:])", part, effort]
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run(command, cwd=tree, env=environment, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise WorkerError(f"the part {part} has failed in {tree}")
    return msgspec.json.decode(done.stdout.splitlines()[-1], type=list[Result])


def side_by_side(base: str, now: list[Result], before: list[Result]) -> list[Result]:
    """Pool the rounds of each row, with the other commit's in place of the peer's."""
    return [
        Result(
            name,
            unit,
            base,
            [sample for each in now if each.name == name for sample in each.ours],
            [sample for each in before if each.name == name for sample in each.ours],
        )
        for name, unit in {each.name: each.unit for each in now}.items()
    ]


@contextmanager
def _other_tree(base: str) -> Generator[Path]:
    """Export a commit with this tree's benchmarks, and compile both trees, so that no measured process does."""
    (_ROOT / ".run").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="dep2p-versus-", dir=_ROOT / ".run") as folder:
        other = export_commit(base, Path(folder))
        shutil.copytree(_ROOT / "bench", other / "bench", dirs_exist_ok=True)
        for tree in (_ROOT, other):
            for package in _PACKAGES:
                compileall.compile_dir(tree / package, quiet=2)
        yield other


def _compare(base: str, other: Path, part: str, runs: int, effort: str) -> list[Result]:
    results: dict[Path, list[Result]] = {_ROOT: [], other: []}
    for number in range(runs):
        for tree in (other, _ROOT) if number % 2 else (_ROOT, other):
            results[tree] += _run_in(tree, part, effort)
    return side_by_side(base, results[_ROOT], results[other])


def main(arguments: list[str]) -> None:
    """Print a table for each part."""
    parser = argparse.ArgumentParser(prog="python -m bench.versus", description=__doc__)
    parser.add_argument("base", metavar="BASE", help="the other commit")
    parser.add_argument("parts", metavar="PART", nargs="+", choices=_PARTS, help=", ".join(_PARTS))
    defaults = ", ".join(f"{name} {part.runs}" for name, part in _PARTS.items())
    parser.add_argument("--runs", type=int, choices=range(1, 100), metavar="N", help=f"in each tree ({defaults})")
    parser.add_argument("--tiny", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    effort = "tiny" if options.tiny else "quick"
    try:
        with _other_tree(options.base) as other:
            for part in options.parts:
                results = _compare(options.base, other, part, options.runs or _PARTS[part].runs, effort)
                print(Report(f"versus {part}", describe(), results).as_table(), flush=True)
    except WorkerError as error:
        sys.exit(f"bench.versus: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
