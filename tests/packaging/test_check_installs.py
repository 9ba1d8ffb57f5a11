"""`make release-check` needs the package index, so only its choice of commands is tested here."""

import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = (ROOT / "packaging/check_installs.sh").read_text()


@pytest.mark.real
@pytest.mark.parametrize("start", re.findall(r"as_documented '(.*?)'", SCRIPT))
def test_each_command_that_it_takes_from_the_manual_installs_a_file_of_the_release(start, tmp_path):
    function = re.search(r"(?ms)^as_documented\(\) \{.*?^\}", SCRIPT)[0]
    script = f'{function}; sh() {{ :; }}; as_documented "$0"; echo "$lines"'
    variables = os.environ | {"checkout": str(ROOT), "dist": str(tmp_path)}
    commands = subprocess.check_output(["bash", "-ec", script, start], env=variables, text=True).splitlines()
    assert commands and all(re.search(r"dep2p(_client)?-\*", each) for each in commands), commands
