"""One build of the wheel, with the site in it, for all tests that need it."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.once import made_once

ROOT = Path(__file__).resolve().parents[2]
SITE = "dep2p/cli/commands/docs/site.zip"


def _build(tree):
    leftovers = shutil.ignore_patterns(
        ".*", "build", "dist", "*.egg-info", "__pycache__", "*.zip", "node_modules", "venv", "carried"
    )
    shutil.copytree(ROOT, tree, symlinks=True, ignore=leftovers, dirs_exist_ok=True)
    for link in [path for path in tree.rglob("*") if path.is_symlink()]:
        target = str(link.readlink())
        link.unlink()
        link.write_text(target)  # as git on Windows and pip with a zip archive leave it
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "-Cstrict-docs=1", str(tree)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def built_wheel(tmp_path_factory):
    (wheel,) = made_once(tmp_path_factory, "wheel", _build).glob("dist/*.whl")
    return wheel
