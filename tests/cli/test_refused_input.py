"""A command that refuses a line stores nothing of a regular file, and says how much it has stored of a pipe."""

import json
import subprocess
import sys
from itertools import count

import pytest

from dep2p.cli.commands import publish
from tests.daemon.api.harness import serving

_numbers = count()
LIST = "\r\n".join(["Smith"] * 699 + ["Müller"] + ["Smith"] * 300).encode("cp1252")


@pytest.fixture(scope="module")
def served():
    with serving() as served:
        served.call(served.control.nursery.start, served.node.queues.engine.run)
        yield served


@pytest.fixture
def dep2p(served, cli):
    return lambda *words, **more: cli("--socket", str(served.socket), *words, **more)


@pytest.fixture
def name(dep2p):
    dep2p("queue", "create", name := f"invoices-{next(_numbers)}")
    return name


def stored(dep2p, name):
    return json.loads(dep2p("queue", "info", name, "--json").out)["messages"]


@pytest.mark.parametrize(("data", "code", "messages"), [(LIST, 1, 0), (b"header\none\ntwo", 0, 2)], ids=["bad", "good"])
def test_a_regular_file_is_checked_first_and_read_from_where_it_was(
    served, dep2p, name, tmp_path, data, code, messages
):
    (file := tmp_path / "list.txt").write_bytes(data)
    command = [sys.executable, "-m", "dep2p", "--socket", served.socket, "queue", "put", name, "--lines"]
    with file.open("rb", buffering=0) as lines:
        lines.readline()
        done = subprocess.run(command, stdin=lines, capture_output=True, text=True, check=False)
    assert (bool(done.returncode), "nothing was published" in done.stderr) == (code, code)
    assert stored(dep2p, name) == messages


def test_a_pipe_gets_the_count_of_what_is_stored(dep2p, name):
    done = dep2p("queue", "put", name, "--lines", stdin=LIST)
    assert done.code and "line 700" in done.err and "699 messages before it were published" in done.err
    assert stored(dep2p, name) == 699


def test_a_missing_file_gets_the_count_of_those_before_it(dep2p, name, tmp_path):
    done = dep2p("queue", "put", name, "-f", __file__, "-f", __file__, "-f", str(tmp_path / "missing"))
    assert done.code and "2 messages before it were published" in done.err and stored(dep2p, name) == 2


def test_publish_gives_the_count_too(dep2p, monkeypatch):
    monkeypatch.setattr(publish, "PAYLOAD_BYTES_MAX", 10)
    done = dep2p("publish", "news", "--lines", "--on-no-peers=ok", stdin=b"one\ntwo\n" + b"x" * 11 + b"\nfour\n")
    assert done.code and "line 3; 2 messages before it were published" in done.err
