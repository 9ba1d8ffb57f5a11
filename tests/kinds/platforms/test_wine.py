"""Installs a clone without symbolic links in Wine, and runs on_this_system.py there beside a Linux member."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.real_daemons_setup import Person

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
WINE = ROOT / "build/wine"
pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(3_600)]
TRIO_ON_WINE = "\n_get_underlying_socket = lambda sock, which=None, base=_get_underlying_socket: base(sock)\n"
"""Wine 8 lacks SIO_BSP_HANDLE_SELECT."""
USE = [
    "-P",
    "-m",
    "pytest",
    "-q",
    "--tb=short",
    "--noconftest",
    "-c",
    "tests/kinds/platforms/use.ini",
    "tests/kinds/platforms/on_this_system.py",
]


def clone_without_links(target):
    for name in subprocess.check_output(
        ["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True
    ).splitlines():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            (target / name).write_text(os.readlink(ROOT / name))
        elif (ROOT / name).is_file():
            shutil.copyfile(ROOT / name, target / name)


def windows_path(path):
    return "Z:" + str(path).replace("/", "\\")


def test_the_uses_work_on_linux():
    assert subprocess.run([sys.executable, *USE], cwd=ROOT).returncode == 0


@pytest.mark.needs((WINE / "locked").exists(), reason="run `make wine`")
def test_the_uses_work_on_windows(tmp_path_factory):
    top = tmp_path_factory.mktemp("wine")
    clone_without_links(clone := top / "a clone")
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(top),
        "LANG": "C.UTF-8",
        "WINEPREFIX": str(top / "prefix"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=",
        "WINEPATH": windows_path(WINE / "python/Library/bin"),
        "PYTHONPATH": windows_path(HERE / "wine"),
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": windows_path(WINE / "wheels"),
    }

    def wine(*words):
        run = subprocess.run(["wine", *words], cwd=clone, env=environment, input=b"", capture_output=True)
        print((run.stdout + run.stderr).decode(errors="replace"))
        assert run.returncode == 0, words

    (top / "prefix").mkdir()
    try:
        for words in (["wineserver", "-p"], ["wine", "winecfg", "-v", "win10"]):  # its services would keep a pipe open
            subprocess.run(words, env=environment, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wine(WINE / "python/python.exe", "packaging/bootstrap.py")
        wine(".venv/Scripts/python.exe", "-m", "pip", "install", "-q", "pytest", "paho-mqtt")
        with (clone / ".venv/Lib/site-packages/trio/_core/_io_windows.py").open("a") as file:
            file.write(TRIO_ON_WINE)
        with Person(top, "linux") as linux:
            linux.start()
            linux.run("realm", "new", "team")
            linux.background("reply", "system", "--command", "uname")
            environment["DEP2P_TEST_INVITE"] = linux.run("realm", "invite", "team").stdout.strip()
            environment["DEP2P_TEST_PEER"] = linux.peer_id
            wine(".venv/Scripts/python.exe", *USE)
    finally:
        subprocess.run(["wineserver", "-k"], env=environment)  # only the server of this prefix
