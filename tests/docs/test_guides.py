"""The programs in the README and the guides for authors of apps run as they are, and print what their comments say."""

import contextlib
import functools
import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.docs.guides_setup import PROGRAMS
from tests.docs.programs import daemon_in_a_realm, wanted_lines

IN_MEMORY = [name for name, block in PROGRAMS.items() if "open_nodes" in block]
REAL = [name for name in PROGRAMS if name not in IN_MEMORY]


def run(program: str) -> None:
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        exec(compile(program, "guide", "exec"), {"__name__": "__main__"})
    assert sorted(printed.getvalue().splitlines()) == sorted(wanted_lines(program))
    assert printed.getvalue() or "assert" in program


def test_each_way_to_call_one_member_is_in_a_program() -> None:
    assert all(f"client.{call}(" in PROGRAMS["services-1"] for call in ("request", "notify", "stream"))


@pytest.mark.parametrize("name", IN_MEMORY)
def test_a_program_of_nodes_in_memory_runs(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = trio.testing.MockClock(autojump_threshold=0)
    if "MockClock" not in PROGRAMS[name]:
        monkeypatch.setattr(trio, "run", functools.partial(trio.run, clock=clock))
    run(PROGRAMS[name])


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with daemon_in_a_realm(tmp_path_factory.mktemp("daemon")) as folder:
        yield folder


@pytest.mark.real
@pytest.mark.parametrize("name", REAL)
def test_a_program_with_sockets_or_a_daemon_runs(name: str, daemon: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DEP2P_DATA_DIR", str(daemon))
    here = Path(sys.executable).parent  # `dep2p` of this environment, for readers who have it on their path
    monkeypatch.setenv("PATH", f"{here}{os.pathsep}{os.environ.get('PATH', '')}")
    run(PROGRAMS[name])


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(300)
def test_the_first_programs_that_a_user_copies_pass_pyright(tmp_path: Path) -> None:
    for name, program in PROGRAMS.items():
        if name.startswith(("README", "services")):
            (tmp_path / f"{name}.py").write_text(program)
    (tmp_path / "pyrightconfig.json").write_text("{}")
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
