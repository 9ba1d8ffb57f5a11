"""Which Python the set-up takes, what the documents say of that, and a set-up without a compiler."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import bootstrap
import pytest

ROOT = Path(__file__).resolve().parents[2]
OLDEST = f"3.{bootstrap.OLDEST_MINOR}"


class Machine:
    """Stands for a machine's interpreters. Each has a minor version, and lacks the modules in ``missing``."""

    def __init__(self):
        self.minors, self.missing = {}, {}

    def works(self, python, _flag, program):
        if python not in self.minors or any(name in program for name in self.missing.get(python, ())):
            return False
        if bounds := re.findall(r"\(3, (\d+)\)", program):
            return int(bounds[0]) <= self.minors[python]
        return True

    def install(self, *minors):
        self.minors |= {f"python3.{minor}": minor for minor in minors}

    def make_venv(self, minor, *parts):
        self.minors[bootstrap.PYTHON] = minor
        bootstrap.STAMP.write_text("\n".join([bootstrap.fingerprint(), *parts]))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine()
    monkeypatch.delenv("PYTHON", raising=False)
    monkeypatch.setattr(bootstrap, "works", machine.works)
    monkeypatch.setattr(bootstrap, "STAMP", tmp_path / "stamp")
    return machine


def test_the_set_up_passes_over_a_system_s_older_python(machine):
    machine.minors["/usr/bin/python3"] = 11
    machine.install(11, 15)
    assert bootstrap.choose_python() == "python3.15"


def test_an_environment_of_an_older_python_is_replaced(machine):
    machine.install(15)
    machine.make_venv(13, "dev")
    assert bootstrap.choose_python() == "python3.15"


def test_it_does_not_prefer_one_that_would_need_root_to_make_an_environment(machine):
    machine.minors["/usr/bin/python3"] = 15
    machine.install(15)
    machine.missing["/usr/bin/python3"] = ["ensurepip"]
    assert bootstrap.choose_python() == "python3.15"


def test_a_named_python_outranks_the_system_s_and_its_environment_is_kept(machine, monkeypatch):
    machine.minors["/usr/bin/python3"] = 15
    machine.install(16)
    monkeypatch.setenv("PYTHON", "python3.16")
    assert bootstrap.choose_python() == "python3.16"
    machine.make_venv(16, "dev")
    monkeypatch.delenv("PYTHON")
    assert bootstrap.choose_python() == bootstrap.PYTHON


def test_a_python_that_is_too_old_is_refused_with_the_remedy(machine):
    machine.minors["/usr/bin/python3"] = bootstrap.OLDEST_MINOR - 1
    with pytest.raises(SystemExit, match=f"needs Python {OLDEST} or later, and none was found\n.*install one"):
        bootstrap.choose_python()


@pytest.mark.real
def test_an_environment_is_made_anew_after_an_upgrade_of_its_python(tmp_path, monkeypatch):
    venv, installed = tmp_path / ".venv", []
    monkeypatch.setenv("PYTHON", sys.executable)
    replaced = {"VENV": venv, "PYTHON": venv / "bin/python", "STAMP": venv / "stamp"}
    for name, value in (replaced | {"install": lambda is_dev: installed.append(is_dev)}).items():
        monkeypatch.setattr(bootstrap, name, value)
    bootstrap.set_up(is_dev=False)
    bootstrap.set_up(is_dev=False)
    assert len(installed) == 1
    (packages,) = (venv / "lib").iterdir()
    packages.rename(packages.with_name("python3.10"))  # another minor version looks into another folder
    bootstrap.set_up(is_dev=False)
    assert len(installed) == 2 and list((venv / "lib").iterdir()) == [packages]


def test_a_finished_environment_without_pip_is_left_alone(tmp_path, monkeypatch):
    venv = tmp_path / ".venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    for name, value in {"VENV": venv, "PYTHON": venv / "bin/python", "STAMP": venv / "stamp"}.items():
        monkeypatch.setattr(bootstrap, name, value)
    monkeypatch.setattr(bootstrap, "choose_python", lambda **_: pytest.fail("it would make the environment anew"))
    bootstrap.STAMP.write_text(bootstrap.fingerprint())
    bootstrap.set_up(is_dev=False)
    assert bootstrap.STAMP.exists()


def text_of(name):
    return (ROOT / name).read_text("utf-8")


def test_the_documents_and_the_projects_name_the_supported_version():
    for name in ("README.md", "docs/howto/install.md", "tests/README.md", "Makefile"):
        assert re.search(r"Python (3\.\d+)", text_of(name))[1] == OLDEST, name
    for name in ("pyproject.toml", "packaging/client/pyproject.toml"):
        assert tomllib.loads(text_of(name))["project"]["requires-python"] == f">={OLDEST}"
    assert text_of(".python-version") == f"{OLDEST}\n"
    assert f"FROM python:{OLDEST}-" in text_of("packaging/container/Containerfile")


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(1800)
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is no checkout")
def test_a_checkout_sets_up_without_a_compiler_and_runs_nodes_and_tests(tmp_path):
    for name in subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0"):
        if name and os.path.lexists(ROOT / name):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tmp_path / name, follow_symlinks=False)
    environment = os.environ | {"PYTHON": os.path.realpath(sys.executable), "CC": "false", "CXX": "false"}

    def run(*command):
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run("make", "demo")
    assert run(".venv/bin/python", "--version").startswith(f"Python {OLDEST}.")
    run("make", "setup")
    tests = ["tests/base/encoding/test_typed_handlers.py", "tests/cli/test_closed_folders.py", "tests/node/messaging"]
    run(".venv/bin/python", "-m", "pytest", "-q", "-m", "not (interop or long or slow)", *tests)
