"""Builds a release of the files that git tracks: ``make release``.

Source archive, the wheels of node and client, wheels of the dependencies that publish none, Debian packages, bill of
materials and their hashes. All times are that of the last commit, so that two builds of one commit in equal
environments have the same bytes. That does not hold for a compiled dependency.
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


def sha256(path: Path) -> str:
    """Return the digest of a file."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def missing_wheels(out: Path) -> list[Path]:
    """Build a wheel of each dependency that publishes none for this Python and machine. Needs the package index."""
    published = {digest for _, digests in sbom.locked().values() for digest in digests}
    with tempfile.TemporaryDirectory() as folder:
        pins = Path(folder, "requirements.txt")
        pins.write_text(sbom.runtime_requirements())
        subprocess.run([sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-r", pins, "-w", folder], check=True)
        built = [path for path in sorted(Path(folder).glob("*.whl")) if sha256(path) not in published]
        return [Path(shutil.copyfile(path, out / path.name)) for path in built]


def release(out: Path, *, with_deb: bool, with_dependencies: bool) -> None:
    """Write the files of a release into ``out``."""
    os.umask(0o022)
    time_s = int(os.environ.setdefault("SOURCE_DATE_EPOCH", git("log", "-1", "--format=%ct").strip()))
    out.mkdir(parents=True, exist_ok=True)
    source, wheel, bill, pins = files = [
        out / f"dep2p-{__version__}{end}" for end in (".tar.gz", "-py3-none-any.whl", ".cdx.json", "-requirements.txt")
    ]
    files.append(client := out / f"dep2p_client-{__version__}-py3-none-any.whl")
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder)
        copy_sources(tree)
        # A wheel is built from its source archive, which proves that the archive is complete.
        build = [sys.executable, "-m", "build", "--no-isolation", "-Cstrict-docs", "--outdir", tree / "dist"]
        for project in (tree, tree / "packaging/client"):
            subprocess.run([*build, project], check=True, stdout=subprocess.DEVNULL)
        repack(tree / "dist" / source.name, source, time_s)
        for each in (wheel, client):
            shutil.copyfile(tree / "dist" / each.name, each)
    bill.write_text(json.dumps(sbom.bill(), indent=1) + "\n")
    built = missing_wheels(out) if with_dependencies else []
    files += built
    pins.write_text(sbom.runtime_requirements({sbom.normal(path.name.split("-")[0]): sha256(path) for path in built}))
    if with_deb:
        own = debian_package.own_architecture()
        files.append(debian_package.build(wheel, out, own, sys.path))
        for architecture in sorted(debian_package.MACHINES.keys() - {own}) if with_dependencies else ():
            with tempfile.TemporaryDirectory() as folder:
                debian_package.install_libraries(pins, architecture, folder)
                files.append(debian_package.build(wheel, out, architecture, [folder]))
    sums = "".join(f"{sha256(path)}  {path.name}\n" for path in files)
    (out / "SHA256SUMS").write_text(sums)
    print(sums, end="")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", nargs="?", type=Path, default=ROOT / "dist")
    parser.add_argument("--no-deb", action="store_true", help="leave the Debian packages out")
    parser.add_argument(
        "--no-dependencies",
        action="store_true",
        help="download nothing: no wheels of dependencies, and no package for another processor",
    )
    options = parser.parse_args()
    release(options.out, with_deb=not options.no_deb, with_dependencies=not options.no_dependencies)
