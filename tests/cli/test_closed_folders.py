"""A user who may not enter a folder, having forgotten sudo, is told so, and not that its files are missing."""

import os
import subprocess
import sys

import pytest

from dep2p import Identity, Realm

pytestmark = pytest.mark.real

PROGRAM = """
from dep2p.cli.main import main
main()
"""
OBEYING_MODES = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({}, "--data-dir closed realm ls"),
        ({"DEP2P_CONFIG": "open.toml"}, "--data-dir closed realm ls"),
        ({"DEP2P_CONFIG": "key.toml"}, "--data-dir open id"),
    ],
)
def test_a_command_names_the_missing_permission(tmp_path, variables, words):
    closed = tmp_path / "closed"
    (closed / "realms").mkdir(parents=True)
    Realm.generate("team").save(closed / "realms/team.realm")
    Identity.generate().save(closed / "node.key")
    (tmp_path / "open.toml").touch()
    (tmp_path / "key.toml").write_text(f'[node]\nkey_file = "{closed}/node.key"\n')
    closed.chmod(0)
    try:
        command = [*OBEYING_MODES, sys.executable, "-c", PROGRAM, *words.split()]
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    finally:
        closed.chmod(0o700)
    assert done.returncode != 0 and "Permission denied" in " ".join(done.stderr.split()), done.stdout + done.stderr
