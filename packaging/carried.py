"""Fetches the py-libp2p that our wheel carries: the wheel of carried.lock, by its hash, without its requirements.

An installer does the fetch, so that the user's index, proxy, certificates and cache apply. A build cannot simply
require py-libp2p, because every installer would then bring its requirements too.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

LOCK = Path(__file__).with_name("carried.lock")
PLACE = "dep2p/host/carried"
"""The folder of a wheel that holds the package ``libp2p``, with its metadata and licences beside it."""
_FAILED = """error: cannot fetch py-libp2p, which a build from the sources puts into dep2p. The lines above say why.
The build does not see an index that is named on the command line or in your project: set {variable} too.
The wheel and the source archive of a release have py-libp2p already."""


def carry(target: Path) -> None:
    """Make ``target`` the carried folder, or exit with the remedy. A failed fetch leaves an earlier one as it is."""
    with tempfile.TemporaryDirectory() as folder:
        fetched = Path(folder)
        _fetch(fetched)
        (metadata,) = fetched.glob("libp2p-*.dist-info")
        shutil.rmtree(target, ignore_errors=True)
        # The wheel also has top-level folders such as `examples` and `docs`, which are no part of the library.
        shutil.copytree(fetched / "libp2p", target / "libp2p", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copytree(metadata / "licenses", target / metadata.name / "licenses")
        shutil.copyfile(metadata / "METADATA", target / metadata.name / "METADATA")


def _fetch(folder: Path) -> None:
    """Unpack the wheel into ``folder``."""
    pinned = ["--quiet", "--no-deps", "--require-hashes", "--only-binary=:all:", f"--requirement={LOCK}"]
    # uv names itself in this variable to the builds that it starts. pip would not read the settings of uv's users.
    if uv := os.environ.get("UV"):
        _run([uv, "pip", "install", *pinned, f"--python={sys.executable}", f"--target={folder}"], "UV_DEFAULT_INDEX")
    else:  # `pip install --target` would clash with the settings `user` and `prefix`
        _run([sys.executable, "-m", "pip", "download", *pinned, f"--dest={folder}"], "PIP_INDEX_URL")
        with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
            wheel.extractall(folder)


def _run(command: list[str], variable: str) -> None:
    if subprocess.call(command):
        sys.exit(_FAILED.format(variable=variable))
