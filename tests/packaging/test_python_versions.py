"""Which Python the set-up takes, what the documents say of that, and a run on the newest one."""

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
OLDEST, NEWEST = f"3.{bootstrap.OLDEST_MINOR}", f"3.{bootstrap.NEWEST_MINOR}"
SUPPORTED = [f"3.{minor}" for minor in range(bootstrap.OLDEST_MINOR, bootstrap.NEWEST_MINOR + 1)]
NEWEST_PYTHON = ROOT / f"build/newest-python/bin/python{NEWEST}"


class Machine:
    """Stands for a machine's interpreters. Each has a minor version, and lacks the modules in ``missing``."""

    def __init__(self):
        self.minors, self.missing = {}, {}

    def works(self, python, _flag, program):
        if python not in self.minors or any(name in program for name in self.missing.get(python, ())):
            return False
        if bounds := re.findall(r"\(3, (\d+)\)", program):
            return int(bounds[0]) <= self.minors[python] <= int(bounds[1])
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


@pytest.mark.parametrize("is_dev", [False, True])
@pytest.mark.parametrize("minor", [11, 14, 15])
def test_both_commands_take_the_only_python_of_a_machine(machine, minor, is_dev):
    machine.install(minor)
    assert bootstrap.choose_python(is_dev=is_dev) == f"python3.{minor}"


def test_the_tests_prefer_a_python_on_which_all_of_them_run(machine):
    machine.minors["/usr/bin/python3"] = 14
    machine.install(13, 14)
    assert bootstrap.choose_python(is_dev=True) == "python3.13"
    machine.make_venv(14)  # as `make run` has left it
    assert bootstrap.choose_python(is_dev=False) == bootstrap.PYTHON
    assert bootstrap.choose_python(is_dev=True) == "python3.13"


def test_they_do_not_prefer_one_that_would_need_root_to_make_an_environment(machine):
    machine.install(12, 14)
    machine.missing["python3.12"] = ["ensurepip"]
    assert bootstrap.choose_python(is_dev=True) == "python3.14"


def test_a_named_python_outranks_that_preference_and_its_environment_is_kept(machine, monkeypatch):
    machine.install(13, 14)
    monkeypatch.setenv("PYTHON", "python3.14")
    assert bootstrap.choose_python(is_dev=True) == "python3.14"
    machine.make_venv(14, "dev")
    monkeypatch.delenv("PYTHON")
    assert bootstrap.choose_python(is_dev=True) == bootstrap.PYTHON


def test_all_tests_are_refused_with_the_remedy_until_an_older_python_is_there(machine):
    machine.install(14)
    machine.make_venv(14, "dev")
    needs = {"is_dev": True, "newest_minor": bootstrap.NEWEST_MINOR_FOR_COMPILED}
    with pytest.raises(SystemExit, match=r"needs Python 3\.11 to 3\.13 .*\n.*install one"):
        bootstrap.set_up(**needs)
    machine.install(13)
    assert bootstrap.choose_python(**needs) == "python3.13"


def test_a_python_that_is_too_new_is_refused(machine):
    machine.minors["/usr/bin/python3"] = bootstrap.NEWEST_MINOR + 1
    with pytest.raises(SystemExit, match=f"needs Python {OLDEST} to {NEWEST}, and none was found"):
        bootstrap.choose_python(is_dev=False)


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


def test_the_documents_and_the_workflows_name_the_supported_versions():
    for name in ("README.md", "docs/howto/install.md", "tests/README.md", "Makefile"):
        assert re.search(r"Python (3\.\d+) to (3\.\d+)", text_of(name)).groups() == (OLDEST, NEWEST), name
    project = tomllib.loads(text_of("pyproject.toml"))["project"]
    assert project["requires-python"] == f">={OLDEST},<3.{bootstrap.NEWEST_MINOR + 1}"
    assert " ".join(SUPPORTED) in text_of("Makefile")
    assert f"version={NEWEST}\n" in text_of("tests/packaging/install_newest_python.sh")
    for workflow, versions in {"test": [OLDEST, NEWEST], "nightly": SUPPORTED[1:]}.items():
        matrix = re.search(r"python: \[(.*)\]", text_of(f".github/workflows/{workflow}.yml"))[1]
        assert re.findall(r"[\d.]+", matrix) == versions, workflow


def test_the_manual_excludes_the_packages_that_a_node_does_not_use():
    excluded = re.findall(r"(?m)^[\w-]+$", text_of("packaging/excludes.txt"))
    manual = text_of("docs/howto/install.md")
    assert tomllib.loads(re.search(r"(?m)^exclude-dependencies.*", manual)[0]) == {"exclude-dependencies": excluded}
    assert f"{' '.join(excluded)} > excludes.txt" in manual


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(1800)
@pytest.mark.needs(NEWEST_PYTHON.exists(), reason="run `make newest-python`, with micromamba")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is no checkout")
def test_the_newest_python_sets_up_without_a_compiler_and_runs_nodes_and_tests(tmp_path):
    for name in subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0"):
        if name and os.path.lexists(ROOT / name):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tmp_path / name, follow_symlinks=False)
    environment = os.environ | {"PYTHON": str(NEWEST_PYTHON), "CC": "false", "CXX": "false"}

    def run(*command):
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run("make", "demo")
    assert run(".venv/bin/python", "--version").startswith(f"Python {NEWEST}.")
    run("make", "setup")
    tests = ["tests/base/encoding/test_typed_handlers.py", "tests/cli/test_closed_folders.py", "tests/messaging"]
    run(".venv/bin/python", "-m", "pytest", "-q", "-m", "not (interop or long or slow)", *tests)
