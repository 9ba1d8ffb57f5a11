"""Compile the router and the simulator by mypyc, in a copy of the package: build/simulator/simulate runs it.

A copy, since a compiled module beside its source would hide each later edit, and nodes would load it, too.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TARGET = ROOT / "build" / "simulator"
PATTERNS = (
    "gossipsub/*.py",
    *(f"gossipsub/{name}/*.py" for name in ("gossip", "mesh", "messages", "scoring", "state")),
    *(f"testing/simulator/{name}.py" for name in ("calendar", "metrics", "uplink", "world")),
)
NOT_FOR_MYPYC = re.compile(r"^class \w+\(Struct|\bfields\(|_HANDLERS", re.MULTILINE)
"""It cannot make a msgspec struct or a table of methods in a class body, and it erases the types of fields."""


SCENARIOS = (
    "--loss 0.02 --size 100000 --upload 50",
    "--attack covert-flash --scores hardening",
    "--attack message-spam",
)


def result_of(command: list[str], scenario: str) -> dict[str, object]:
    arguments = f"--nodes 30 --messages 10 --json {scenario}".split()
    result: dict[str, object] = json.loads(subprocess.check_output([*command, *arguments]))
    del result["performance"]
    return result


def check(program: Path) -> None:
    """Compiled code trusts annotations, so it can differ from its source. Remove a program that does."""
    try:
        for scenario in SCENARIOS:
            if result_of([str(program)], scenario) != result_of([sys.executable, "-m", "dep2p", "simulate"], scenario):
                sys.exit(f"the compiled simulator gives another result with {scenario}")
    except BaseException:
        program.unlink()
        raise


def main() -> None:
    shutil.rmtree(TARGET, ignore_errors=True)
    shutil.copytree(ROOT / "dep2p", TARGET / "dep2p", ignore=shutil.ignore_patterns("__pycache__"))
    modules = [
        str(path.relative_to(TARGET))
        for pattern in PATTERNS
        for path in sorted((TARGET / "dep2p").glob(pattern))
        if path.name != "__init__.py" and not NOT_FOR_MYPYC.search(path.read_text())
    ]
    command = [sys.executable, "-m", "mypyc", "--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    subprocess.run(
        [*command, *modules],
        cwd=TARGET,
        env=os.environ | {"MYPYC_OPT_LEVEL": "2", "MYPYC_DEBUG_LEVEL": "0"},
        check=True,
    )
    program = TARGET / "simulate"
    python = f"PYTHONPATH={shlex.quote(str(TARGET))} exec {shlex.quote(sys.executable)} -P"
    program.write_text(f'#!/bin/sh\n{python} -m dep2p simulate "$@"\n')
    program.chmod(0o755)
    check(program)
    print(f"{program.relative_to(ROOT)} takes the options of `dep2p simulate`")


if __name__ == "__main__":
    main()
