"""`python -m bench.versus BASE PART…`: acknowledged messages in this tree and in another commit, in alternating runs.

Both trees run this tree's benchmarks, each with its own daemons and clients. A run is the part's quick form.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from bench.harness.compare import QUICK, Run
from bench.harness.environment import describe
from bench.harness.processes import WorkerError
from bench.harness.report import Report, Result
from bench.hub.long_jobs import long_jobs
from bench.log.backlog import backlog
from bench.log.benchmark import log_rates
from bench.log.fleet import fleet
from bench.mqtt.benchmark import mqtt_rates
from bench.upgrade.releases import export_commit

_ROOT: Final = Path(__file__).parents[1]


async def _hub(run: Run) -> list[Result]:
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as folder:
        return await long_jobs(run, Path(folder))


_PARTS: Final[dict[str, Callable[[Run], Awaitable[list[Result]]]]] = {
    "log": partial(log_rates, with_synced=False),
    "fleet": fleet,
    "mqtt": partial(mqtt_rates, name="sites", brokers=2, levels=[1]),
    "backlog": backlog,
    "hub": _hub,
}


def print_part(part: str) -> None:
    """Run one part in the tree of this process, and print its results as JSON."""
    print(msgspec.json.encode(trio.run(_PARTS[part], Run(QUICK))).decode())


def _run_in(tree: Path, part: str) -> list[Result]:
    command = [sys.executable, "-c", "import sys, bench.versus; bench.versus.print_part(sys.argv[1])", part]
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


def _compare(base: str, parts: list[str], runs: int) -> list[Result]:
    (_ROOT / ".run").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="dep2p-versus-", dir=_ROOT / ".run") as folder:
        export_commit(base, other := Path(folder))
        shutil.copytree(_ROOT / "bench", other / "bench", dirs_exist_ok=True)
        results: dict[Path, list[Result]] = {_ROOT: [], other: []}
        for part in parts:
            for number in range(runs):
                for tree in (other, _ROOT) if number % 2 else (_ROOT, other):
                    results[tree] += _run_in(tree, part)
    return side_by_side(base, results[_ROOT], results[other])


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m bench.versus", description=__doc__)
    parser.add_argument("base", metavar="BASE", help="the other commit")
    parser.add_argument("parts", metavar="PART", nargs="+", choices=_PARTS, help=", ".join(_PARTS))
    parser.add_argument("--runs", type=int, default=3, choices=range(1, 100), metavar="N", help="in each tree (3)")
    options = parser.parse_args()
    try:
        results = _compare(options.base, options.parts, options.runs)
    except WorkerError as error:
        sys.exit(f"bench.versus: {error}")
    print(Report("versus", describe(), results).as_table())


if __name__ == "__main__":
    main()
