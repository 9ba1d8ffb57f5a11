"""A release is built, and its files are used without this checkout. DEP2P_TEST_REBUILD=1 builds it twice."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from importlib.metadata import Distribution, distribution
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from packaging.requirements import Requirement

from tests.storage.servers import missing

ROOT = Path(__file__).resolve().parents[2]
pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (ROOT / ".git").exists(), reason="a release is made of a checkout"),
]


def output(*words: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(words, capture_output=True, text=True, cwd=cwd)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def fetch(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=60) as answer:
        return str(answer.read().decode())


@pytest.fixture(scope="module")
def dist() -> Iterator[Path]:
    """The release, and in ``root/`` the files of its Debian package."""
    if shutil.which("dpkg-deb") is None:
        missing("dpkg-deb is not installed")
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        output(sys.executable, ROOT / "packaging/release.py", "--no-dependencies", folder)
        output("dpkg-deb", "--extract", *Path(folder).glob("*.deb"), f"{folder}/root")
        yield Path(folder)


def packaged(dist: Path, *words: str) -> list[str]:
    """The package's command, with no library but the standard one and the package's own."""
    (libraries,) = dist.glob("root/opt/dep2p/lib/*/site-packages")
    return [
        "env",
        f"PYTHONPATH={libraries}",
        sys.executable,
        "-S",
        f"{dist}/root/usr/bin/dep2p",
        f"--data-dir={dist}/data",
        *words,
    ]


def test_the_hashes_hold_and_the_source_archive_has_no_trace_of_its_build(dist: Path, tmp_path: Path) -> None:
    assert output("sha256sum", "--check", "SHA256SUMS", cwd=dist).count("\n") == 6
    with tarfile.open(next(dist.glob("*.tar.gz"))) as source:
        assert len({(member.mtime, member.uid, member.uname) for member in source}) == 1
    if os.environ.get("DEP2P_TEST_REBUILD"):
        output(sys.executable, ROOT / "packaging/release.py", "--no-dependencies", tmp_path)
        assert (tmp_path / "SHA256SUMS").read_text() == (dist / "SHA256SUMS").read_text()


def test_the_package_has_all_that_a_daemon_and_its_dashboard_need(dist: Path) -> None:
    with subprocess.Popen(packaged(dist, "daemon", "--listen", "/ip4/127.0.0.1/tcp/0")) as daemon:
        try:
            output(*packaged(dist, "status", "--wait", "240"))
            assert "uPlot" in fetch(output(*packaged(dist, "dashboard")).partition("#")[0] + "vendor/uPlot.iife.min.js")
        finally:
            daemon.kill()
    assert not list(dist.glob("root/opt/dep2p/lib/*/site-packages/libp2p"))  # so it has run the carried one
    assert "\nExecStart=/usr/bin/dep2p " in (dist / "root/lib/systemd/system/dep2p.service").read_text()
    assert "_DEP2P_COMPLETE" in (dist / "root/usr/share/bash-completion/completions/dep2p").read_text()
    assert r"\-\-read\-only" in output("zcat", dist / "root/usr/share/man/man1/dep2p-dashboard.1.gz")


def test_the_documents_are_served_with_their_index_and_load_nothing_from_outside(dist: Path) -> None:
    with subprocess.Popen(packaged(dist, "docs"), stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            url = server.stdout.readline().strip()
            for page in map(fetch, (url, f"{url}docs/tutorial/first-messages.html")):
                assert "<pre" in page and "```" not in page
                assert not re.findall(r'<(?:script|link|img)[^>]*(?:src|href)="(?:https?:)?//', page)
            assert "Monitor nodes" in fetch(f"{url}search.json")
        finally:
            server.kill()


def install_client(dist: Path, target: Path, extra: str) -> set[str]:
    """Unpack the client's wheel with the libraries that it declares, linked from here; return their names."""
    with zipfile.ZipFile(next(dist.glob("dep2p_client-*.whl"))) as wheel:
        wheel.extractall(target)
    waiting, names = [(Distribution.at(next(target.glob("dep2p*.dist-info"))), extra)], set()
    while waiting:
        package, chosen = waiting.pop()
        for each in map(Requirement, package.requires or ()):
            if each.name not in names and (each.marker is None or each.marker.evaluate({"extra": chosen})):
                names.add(each.name)
                library = distribution(each.name)
                assert library.version in each.specifier
                waiting.append((library, ""))
                for top in {file.parts[0] for file in library.files} - {"..", "__pycache__"}:
                    if not (target / top).exists():
                        (target / top).symlink_to(library.locate_file(top))
    return names


def test_the_client_alone_is_small_and_says_what_it_lacks(dist: Path, tmp_path: Path) -> None:
    def python(libraries: str, *words: str | Path) -> subprocess.CompletedProcess[str]:
        environment = {"PYTHONPATH": str(tmp_path / libraries), "DEP2P_DATA_DIR": str(dist / "data")}
        return subprocess.run(
            [sys.executable, "-S", *words], env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=240
        )

    assert len(install_client(dist, tmp_path / "plain", "")) < 10
    install_client(dist, tmp_path / "commands", "cli")
    with subprocess.Popen(packaged(dist, "daemon", "--listen", "/ip4/127.0.0.1/tcp/0")) as daemon:
        try:
            for words in ("status --wait 200", "realm new team", "queue create jobs", "top queues", "--help"):
                done = python("commands", "-m", "dep2p", *words.split())
                assert done.returncode == 0, done.stderr
            for _ in ("compiles the modules", "measures"):
                done = python("plain", ROOT / "packaging/use_client.py")
            assert done.returncode == 0, done.stdout + done.stderr
        finally:
            daemon.kill()
    for libraries, words, remedy in (
        ("plain", ("-c", "from dep2p import Node"), "install the package dep2p"),
        ("plain", ("-c", "import dep2p.testing"), "install the package dep2p"),
        ("plain", ("-m", "dep2p", "status"), "dep2p-client[cli]"),
        ("commands", ("-m", "dep2p", "daemon"), "install the package dep2p"),
        ("commands", ("-m", "dep2p", "simulate"), "install the package dep2p"),
    ):
        done = python(libraries, *words)
        assert done.returncode != 0 and remedy in done.stderr, done.stderr
