"""A program that PyInstaller has built runs a node. It has a network of its own, because it uses multicast."""

import os
import subprocess
import sys
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.real,
    pytest.mark.needs(find_spec("PyInstaller") is not None, reason="needs PyInstaller: make desktop-tools"),
    pytest.mark.timeout(1200),
]

ONLY_FOR_TESTS = """
    _pytest botocore deltalake django gevent httpx hypothesis IPython mypy numpy opentelemetry pandas PIL psycopg
    psycopg2 pyarrow pydantic pygments pymysql pyspark pytest redis requests rich setuptools sqlalchemy tkinter
""".split()
"""Libraries import these if they are there. A user's environment lacks them, and their analysis takes minutes."""


@pytest.mark.parametrize("form", ["onedir", "onefile"])
@pytest.mark.long_except("onedir")
def test_a_frozen_program_joins_a_realm_and_uses_a_queue(form, lab, tmp_path):
    hooks = [each.value for each in entry_points(group="pyinstaller40")]
    assert any(each.startswith("dep2p.") for each in hooks), "the installed dep2p is older than its hook: make setup"
    absent = [f"--exclude-module={name}" for name in ONLY_FOR_TESTS]
    source = Path(__file__).with_name("frozen_program.py")
    built = subprocess.run(
        [sys.executable, "-m", "PyInstaller", f"--{form}", *absent, source],
        cwd=tmp_path,
        env={**os.environ, "PYINSTALLER_CONFIG_DIR": str(tmp_path / "cache")},
        capture_output=True,
        text=True,
    )
    if built.returncode and "ERROR: Python shared library" in built.stderr:
        pytest.skip("PyInstaller needs libpython, and this Python was built without it")
    assert built.returncode == 0, built.stderr

    assert "/dep2p/host/carried/libp2p/abc.py" in next(tmp_path.glob("build/*/PYZ-*.toc")).read_text()

    program = tmp_path / "dist" / source.stem / (source.stem if form == "onedir" else "")
    machine = lab.host("laptop", ["192.168.7.2/24"], lab.switch("office"))
    done = subprocess.run(machine.command(str(program)), cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.stdout == "it works\n", done.stderr
