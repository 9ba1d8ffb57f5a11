"""``python -m tests.compatibility.last_release ARGUMENTS`` runs Python with the dep2p of the last release.

Processes that the program starts with this environment's Python get that release too.
"""

import os
import sys
import tempfile
from pathlib import Path

from bench.upgrade.releases import PREVIOUS_RELEASE, THIS_TREE, export_commit, python_of

if __name__ == "__main__":
    tree = THIS_TREE / "build" / "releases" / PREVIOUS_RELEASE
    if not tree.exists():
        tree.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=tree.parent) as staging:  # an interrupted export must not count
            export_commit(PREVIOUS_RELEASE, Path(staging, "tree")).rename(tree)
    # Without PYTHONSAFEPATH, a child's `python -m dep2p` would find this checkout in its working directory.
    os.execvpe("env", [*python_of(tree), *sys.argv[1:]], os.environ | {"PYTHONSAFEPATH": "1"})
