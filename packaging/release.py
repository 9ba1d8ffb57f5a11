"""Builds a release of the files that git tracks: ``make release``.

Source archive, wheel, Debian package, bill of materials and their hashes. All times are that of the last commit, so
that two builds of one commit in equal environments have the same bytes.
"""

import argparse
import gzip
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import debian_package
import sbom

from dep2p import __version__

ROOT = Path(__file__).resolve().parents[1]


def git(*words: str) -> str:
    """Return the output of git in this checkout."""
    return subprocess.run(["git", *words], cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def copy_sources(tree: Path) -> None:
    """Copy the tracked files with modes that no umask has touched: a stray key in a checkout must not be shipped."""
    for name in git("ls-files", "-z").split("\0")[:-1]:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, tree / name, follow_symlinks=False)


def repack(source: Path, target: Path, time_s: int) -> None:
    """Write a source archive without the times and the owner of its build, which setuptools puts in."""
    with (
        tarfile.open(source) as old,
        gzip.GzipFile(target, "wb", mtime=time_s) as packed,
        tarfile.open(fileobj=packed, mode="w") as new,
    ):
        for member in old:
            member.mtime, member.pax_headers = time_s, {}
            member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
            new.addfile(member, old.extractfile(member))


def release(out: Path, *, with_deb: bool) -> None:
    """Write the files of a release into ``out``."""
    os.umask(0o022)
    time_s = int(os.environ.setdefault("SOURCE_DATE_EPOCH", git("log", "-1", "--format=%ct").strip()))
    out.mkdir(parents=True, exist_ok=True)
    source, wheel, bill, pins = files = [
        out / f"dep2p-{__version__}{end}" for end in (".tar.gz", "-py3-none-any.whl", ".cdx.json", "-requirements.txt")
    ]
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder)
        copy_sources(tree)
        # The wheel is built from the source archive, which proves that the archive is complete.
        subprocess.run(
            [sys.executable, "-m", "build", "--no-isolation", "-Cstrict-docs", tree],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        repack(tree / "dist" / source.name, source, time_s)
        shutil.copyfile(tree / "dist" / wheel.name, wheel)
    bill.write_text(json.dumps(sbom.bill(), indent=1) + "\n")
    pins.write_text(sbom.runtime_requirements())
    if with_deb:
        files.append(debian_package.build(wheel, out))
    sums = "".join(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in files)
    (out / "SHA256SUMS").write_text(sums)
    print(sums, end="")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", nargs="?", type=Path, default=ROOT / "dist")
    parser.add_argument("--no-deb", action="store_true", help="leave the Debian package out")
    options = parser.parse_args()
    release(options.out, with_deb=not options.no_deb)
