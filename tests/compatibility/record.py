"""``python -m tests.compatibility.record`` records this version in ``releases/``: its surface and its data.

Write the release's `program.py` yourself, with the calls that are new. The programs of earlier releases cover the rest.
"""

import shutil
import sys
import tempfile
import warnings
from pathlib import Path

from dep2p import __version__
from tests.compatibility.data_directories import fill, sites, trace_table
from tests.compatibility.data_directories.daemons import two_daemons
from tests.compatibility.surface.report import surface_json

RELEASES = Path(__file__).with_name("releases")


def record(folder: Path) -> None:
    if folder.exists():
        sys.exit(f"{folder} exists, and a recorded release never changes. Set the new version in dep2p/_version.py.")
    with tempfile.TemporaryDirectory() as staging:
        for name, kind in {"data": fill, "sites": sites, "table": trace_table}.items():
            with two_daemons() as daemons:
                kind.make(Path(staging, f"{name}.tar.gz"), *daemons)
        Path(staging, "surface.json").write_text(surface_json())
        shutil.copytree(staging, folder)
    folder.chmod(0o755)
    print(f"Recorded {folder}. Add a program.py that uses what is new in this release.")


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    record(RELEASES / __version__)
