"""After `kill -9` of either side of a delta, the old file is whole, and the same command completes the new one."""

import json
import os
import random
import signal
import subprocess
import sys

import pytest

from tests.calls.files.dying import DIES
from tests.calls.files.folders import hidden, written
from tests.docs.programs import daemon_in_a_realm

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]

COMMAND = f"""{DIES}
import runpy
count("pread", "write", "rename", "replace", "fsync", "setxattr")
runpy.run_module("dep2p", run_name="__main__")
"""
CHANGES = 20
"""Each costs the sender a read, and the receiver a read and two writes."""


@pytest.mark.parametrize("side", ["sender", "receiver"])
@pytest.mark.parametrize("kills", [1, pytest.param(20, marks=pytest.mark.long)])
def test_the_same_command_completes_the_new_file(tmp_path, side, kills):
    chance = random.Random(os.environ.get("DEP2P_TEST_SEED", 1))
    (tmp_path / "daemon").mkdir()
    with daemon_in_a_realm(tmp_path / "daemon") as data_dir:
        options = {"cwd": tmp_path, "env": os.environ | {"DEP2P_DATA_DIR": str(data_dir)}, "text": True}

        def start(dies_at, *words, **pipes):
            return subprocess.Popen([sys.executable, "-c", COMMAND, str(dies_at), "stream", *words], **options, **pipes)

        def receive(dies_at):
            words = "receive", "inbox", "--force", "--keep-free", "0"
            process = start(dies_at, *words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
            assert any("waiting for files" in line for line in process.stderr)
            return process

        def send(dies_at, *names):
            return start(dies_at, "send", "self", *names, "--json", stdout=subprocess.PIPE)

        def end(process):
            process.kill()
            process.communicate()

        contents = dict.fromkeys(("table", "data/table"), chance.randbytes(3_000_000))
        written(tmp_path, contents)
        receiver = receive(0)
        try:
            assert send(0, "table", "data").communicate()[0].count('"ok": true') == 2
            for number in range(kills):
                path = "data/table" if number % 2 else "table"
                name, old = path.partition("/")[0], contents[path]
                pieces = [old[at : at + 150_000] for at in range(0, len(old), 150_000)]
                new = contents[path] = chance.randbytes(10).join(pieces)
                written(tmp_path, {path: new})
                share = (number + chance.random()) / kills
                if side == "sender":
                    with send(1 + int(share * CHANGES), name) as sender:
                        assert sender.wait() == -signal.SIGKILL
                else:
                    end(receiver)
                    receiver, sender = receive(1 + int(share * (3 * CHANGES + 5))), send(0, name)
                    receiver.communicate()
                    assert receiver.returncode == -signal.SIGKILL
                    end(sender)
                    receiver = receive(0)
                assert (tmp_path / "inbox" / path).read_bytes() in (old, new)
                result = json.loads(send(0, name).communicate()[0])
                assert (tmp_path / "inbox" / path).read_bytes() == new
                kept_bytes = result.get("started_at_bytes", 0) + result.get("reused_bytes", 0)
                assert result.get("sent_bytes", len(new) - kept_bytes) < len(new) // 10
        finally:
            end(receiver)
    assert ".part" not in hidden(tmp_path / "inbox")
