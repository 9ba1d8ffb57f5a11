"""After `kill -9` of either side, the same command completes a folder, and the program's loop has missed no file."""

import os
import random
import signal
import subprocess
import sys
from collections import Counter

import pytest

from tests.calls.files.dying import DIES
from tests.calls.files.folders import content_of, files_of, hidden, written
from tests.docs.programs import daemon_in_a_realm

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

RECEIVER = f"""{DIES}
import asyncio
from dep2p.client import Client

async def main():
    async with Client.open() as client, client.receive_files("inbox", free_bytes_min=0) as files:
        count("write", "pwrite", "link", "unlink", "rename", "mkdir", "fsync")
        print("ready", flush=True)
        async for file in files:
            print(file.path.relative_to("inbox"), flush=True)

asyncio.run(main())
"""
SENDER = f"""{DIES}
import runpy
from dep2p.calls.files.folders import pages
pages.PAGE_ENTRIES_MAX = 8
count("fstat")
runpy.run_module("dep2p", run_name="__main__")
"""


@pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.long)])
def test_the_same_command_completes_the_folder(tmp_path, kills):
    chance, lines = random.Random(os.environ.get("DEP2P_TEST_SEED", 1)), []
    (tmp_path / "daemon").mkdir()
    with daemon_in_a_realm(tmp_path / "daemon") as data_dir:
        options = {"cwd": tmp_path, "env": os.environ | {"DEP2P_DATA_DIR": str(data_dir)}, "text": True}

        def receive(dies_at):
            process = subprocess.Popen(
                [sys.executable, "-c", RECEIVER, str(dies_at)], stdout=subprocess.PIPE, **options
            )
            assert process.stdout.readline() == "ready\n"
            return process

        def send(dies_at, name, timeout_s=60):
            words = [str(dies_at), "stream", "send", "self", name, "--timeout", str(timeout_s)]
            return subprocess.Popen([sys.executable, "-c", SENDER, *words], stdout=subprocess.DEVNULL, **options)

        receiver, wanted = receive(0), []
        try:
            for number in range(kills):
                files = {f"plate{each // 5}/{each}": 1_200_000 if each == 9 else 500 for each in range(20)}
                folder = written(tmp_path / f"scans{number}", files)
                wanted += [f"{folder.name}/{name}" for name in files_of(folder)]
                if number % 2:
                    assert send(chance.randrange(5, 40), folder.name).wait() == -signal.SIGKILL
                else:
                    receiver.kill()
                    lines += receiver.communicate()[0].split()
                    receiver, sender = receive(chance.randrange(1, 110)), send(0, folder.name)
                    lines += receiver.communicate()[0].split()
                    assert receiver.returncode == -signal.SIGKILL
                    sender.kill()
                    sender.wait()
                    receiver = receive(0)
                assert content_of(tmp_path / "inbox" / folder.name).items() <= content_of(folder).items()
                assert send(0, folder.name).wait() == 0
                assert content_of(tmp_path / "inbox" / folder.name) == content_of(folder)
                while not set(wanted) <= set(lines):
                    lines.append(receiver.stdout.readline().strip())
                    assert lines[-1]
        finally:
            receiver.kill()
            receiver.communicate()
    # Each kill of the program may repeat the one file that its loop had.
    assert set(lines) == set(wanted) and len(lines) - len(wanted) <= kills, Counter(lines).most_common(5)
    assert ".part" not in hidden(tmp_path / "inbox")
