"""Searches for new faults with a new seed, until its minutes are over. Exits with 1 if it finds one."""

import argparse
import os
import subprocess
import sys
import time
from typing import NamedTuple

import pytest


class Part(NamedTuple):
    name: str
    share: int
    """Of the time. What a part does not need goes to the later ones."""
    markers: str
    folders: tuple[str, ...] = ("tests",)
    workers: int = 2


PARTS = (
    Part("seeds", 3, "search", ("tests/simulation",)),
    Part("fuzz", 1, "fuzz", ("tests/kinds/fuzz",)),
    Part("fast", 2, "not (real or interop or fuzz or long) and not spark"),
    Part("spark", 1, "long and spark", workers=0),
    Part("matrices", 3, "long and not (search or fuzz) and not spark", workers=3),
)
_FUZZ_TURNS = 32
"""Each of the two workers gets about so many fuzz tests."""


def _has_passed(part, seed, seconds):
    print(f"search: {part.name}, for {seconds:.0f} s", flush=True)
    settings = {"DEP2P_TEST_SEED": str(seed)}
    if part.name == "fuzz":
        settings["DEP2P_FUZZ_S"] = f"{min(max(seconds / _FUZZ_TURNS, 1), 60):.0f}"  # a test times out after 120 s
    plugin = ["-p", "tests.search.deadline", f"--search-seconds={seconds}"]
    workers = ["-n", str(part.workers), "--dist", "worksteal"]
    command = [sys.executable, "-m", "pytest", "-q", *plugin, *workers, "-m", part.markers, *part.folders]
    return subprocess.run(command, env=os.environ | settings).returncode == pytest.ExitCode.OK


def main(arguments):
    names = [each.name for each in PARTS]
    parser = argparse.ArgumentParser(prog="python -m tests.search", description=__doc__)
    parser.add_argument("parts", nargs="*", choices=names, help="by default, all")
    parser.add_argument("--minutes", type=float, default=30, help="for all parts together (30)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="by default, the time")
    options = parser.parse_args(arguments)
    if not options.minutes > 0:
        parser.error("--minutes must be more than 0")
    parts = [each for each in PARTS if each.name in (options.parts or names)]
    print(f"search: seed {options.seed}", flush=True)
    end_s, failed = time.monotonic() + 60 * options.minutes, []
    for index, part in enumerate(parts):
        seconds = (end_s - time.monotonic()) * part.share / sum(each.share for each in parts[index:])
        if seconds <= 0:
            print(f"search: no time is left for {part.name}")
        elif not _has_passed(part, options.seed, seconds):
            failed.append(part.name)
    print(f"search: seed {options.seed} has found", f"a breach in: {', '.join(failed)}" if failed else "no breach")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
