"""The example with a Qt window, without a screen."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.real,
    pytest.mark.needs(all(map(find_spec, ("PySide6", "qasync"))), reason="needs Qt: make services desktop-tools"),
    pytest.mark.timeout(400),
]


def test_a_user_joins_leaves_is_removed_and_starts_anew_without_the_command_line(tmp_path):
    env = {**os.environ, "QT_QPA_PLATFORM": "offscreen", "XDG_DATA_HOME": str(tmp_path)}
    command = [sys.executable, "-P", Path(__file__).with_name("desktop_user.py")]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=360)
    assert (done.returncode, done.stdout) == (0, "node replaced\n"), done.stderr
    assert "Traceback" not in done.stderr
