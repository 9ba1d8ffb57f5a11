"""The paths that a program passes: ``~``, its own folder, and the lock beside forked workers."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from dep2p import Identity, Node, Realm, TraceSettings
from dep2p.base.files.home_paths import home_path, home_place
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.client import ControlError
from dep2p.daemon.lock import hold_lock
from dep2p.daemon.problems import Problem
from dep2p.testing import MemoryNetwork
from tests.embedded.embedded_client_setup import REALM, in_memory


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


def names_in(folder):
    return sorted(os.listdir(folder))


async def test_a_node_writes_below_the_home_folder(home, autojump_clock):
    host = MemoryNetwork().host()
    paths = {"data_dir": "~/data", "trace_dir": Path("~/trace"), "trace_json": "~/trace.json"}
    async with Node.open(REALM, host=host, identity=host.identity, **paths) as node:
        await node.tracer.stop("enough")
        await node.tracer.start("~/later", TraceSettings())
        await node.queues.create("jobs")
        await node.queues.backup("~/backup.sqlite")
    assert names_in(home) == ["backup.sqlite", "data", "later", "trace", "trace.json"]
    assert names_in(".") == []


async def test_an_embedded_client_writes_below_the_home_folder(home, autojump_clock):
    async with in_memory(data_dir="~/data") as client:
        await client.queues.create("jobs")
        await client.queues.backup("~/backup.sqlite")
    assert names_in(home) == ["backup.sqlite", "data"]
    assert names_in(".") == []


def test_secrets_and_the_sql_outbox_are_below_the_home_folder(home):
    REALM.save("~/team.realm")
    assert Realm.from_psk_file("~/team.realm").realm_id == REALM.realm_id
    peer = Identity.load_or_create(Path("~/node.key")).peer_id
    assert Identity.load_or_create("~/node.key").peer_id == Identity.load("~/node.key").peer_id == peer
    Identity.generate().save("~/other.key")
    with closing(AppOutboxDatabase("~/app.db", "outbox")) as outbox:
        outbox.open()
    with closing(sqlite3.connect(home / "app.db")) as database:
        assert database.execute("select count(*) from outbox").fetchone() == (0,)
    assert names_in(home) == ["app.db", "node.key", "other.key", "team.realm"]
    assert names_in(".") == []


async def test_what_an_earlier_release_wrote_into_a_folder_named_tilde_still_opens(home, autojump_clock, caplog):
    async with in_memory(None, data_dir="./~/data") as client:
        await client.join_realm(REALM)
    assert "home folder" not in caplog.text
    async with in_memory(None, data_dir="~/data") as client:
        assert len(await client.realms()) == 1
    assert caplog.text.count(f"move it to '{home}/data'") == 1
    assert names_in(home) == []


@pytest.mark.parametrize("text", ["~draft.txt", "./~/notes", "notes/~"])
def test_other_tildes_are_names_however_often_the_path_is_expanded(home, text):
    assert home_path(home_path(text)).absolute() == Path.cwd() / text


def test_a_url_stays_as_it_is():
    assert home_place("s3://bucket/~/traces") == "s3://bucket/~/traces"


async def test_the_refusal_of_an_applications_own_folder_advises_one_that_works(tmp_path, autojump_clock):
    tmp_path.chmod(0o755)
    (tmp_path / "settings.ini").touch()
    with pytest.raises(ControlError, match=f"use a folder inside it, such as {tmp_path}/node,"):
        async with in_memory(data_dir=tmp_path):
            pass
    async with in_memory(data_dir=tmp_path / "node") as client:
        assert await client.healthy()


FORKING = """
import multiprocessing, os, signal, sys
from pathlib import Path
from dep2p.daemon.lock import hold_lock

def child():
    print(os.getpid(), flush=True)
    signal.pause()

with hold_lock(Path("daemon.lock"), is_embedded=True):
    if sys.argv[1] == "worker":
        multiprocessing.get_context("fork").Process(target=child).start()
    elif not os.fork():
        child()
    os._exit(0)
"""


@pytest.mark.real
@pytest.mark.parametrize("child", ["worker", "detached"])
def test_a_worker_does_not_keep_a_dead_programs_lock_but_a_detached_program_keeps_its_own(child, tmp_path):
    with subprocess.Popen([sys.executable, "-c", FORKING, child], cwd=tmp_path, stdout=subprocess.PIPE) as parent:
        pid = int(parent.stdout.readline())
        try:
            parent.wait()
            with hold_lock(tmp_path / "daemon.lock"):
                is_free = True
        except Problem:
            is_free = False
        finally:
            os.kill(pid, signal.SIGKILL)
    assert is_free == (child == "worker")
