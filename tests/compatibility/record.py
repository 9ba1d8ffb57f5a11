"""``python -m tests.compatibility.record`` records this version in ``releases/``: surface, data and program.

The program starts as a copy of the previous release's. Add the calls that are new before you commit it.
"""

import shutil
import sys
import tempfile
import warnings
from pathlib import Path

from dep2p import __version__
from tests.compatibility.data_directories.daemons import two_daemons
from tests.compatibility.data_directories.fill import make
from tests.compatibility.surface.report import surface_json

RELEASES = Path(__file__).with_name("releases")


def record(folder: Path) -> None:
    if folder.exists():
        sys.exit(f"{folder} exists, and a recorded release never changes. Set the new version in dep2p/_version.py.")
    program = max(RELEASES.glob("*/program.py"), key=lambda path: [*map(int, path.parent.name.split("."))])
    with tempfile.TemporaryDirectory() as staging, two_daemons() as (root, ann, bob):
        make(Path(staging, "data.tar.gz"), root, ann, bob)
        Path(staging, "surface.json").write_text(surface_json())
        text = program.read_text().replace(f"release {program.parent.name}", f"release {__version__}")
        Path(staging, "program.py").write_text(text)
        shutil.copytree(staging, folder)
    folder.chmod(0o755)
    print(f"Recorded {folder}. Add the calls that are new in this release to its program.py.")


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    record(RELEASES / __version__)
