"""The import paths of release 0.3.0 lead to the modules that have moved, and to the same objects."""

import subprocess
import sys

import pytest

PROGRAM = """
import importlib, importlib.util, pickle, warnings
import dep2p
from dep2p.base.aliases.modules import MOVED

with warnings.catch_warnings(record=True) as said:
    warnings.simplefilter("always")
    assert pickle.loads(b"cdep2p.control_api.errors\\nControlError\\n.") is dep2p.ControlError
    assert importlib.import_module("dep2p.limits").Limits is dep2p.Limits
    assert "D1001" in importlib.import_module("dep2p.error_codes").ERRORS
    assert __import__("dep2p.capture", fromlist=["reader"]).reader.__name__ == "dep2p.history.capture.reading.reader"
    repair = pickle.loads(b"cdep2p.pubsub.capture.repair\\nRepair\\n.")
    assert repair.__module__ == "dep2p.history.capture.repairing.repair"
    for old in MOVED:
        importlib.import_module(old)
assert any("the module dep2p.limits is deprecated" in str(each.message) for each in said)
assert importlib.util.find_spec("dep2p.control_api.absent") is importlib.util.find_spec("dep2p.absent") is None
"""


@pytest.mark.real
def test_an_old_path_warns_and_gives_the_same_classes():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
