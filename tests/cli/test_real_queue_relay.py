"""``dep2p queue relay`` with a real daemon."""

import json
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.cli import tree
from dep2p.sync import Client, create_outbox, publish_in
from tests.daemon.processes import DaemonProcess
from tests.forks.popen import ForkedPopen

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def data_dir():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as name, closing(DaemonProcess(Path(name))) as daemon:
        daemon.wait_ready()
        yield name


def test_it_publishes_reports_a_refused_row_and_exits_when_another_relay_takes_over(data_dir, tmp_path):
    path = tmp_path / "app.db"
    command = [sys.executable, "-m", "dep2p", "--data-dir", data_dir, "--json", "queue", "relay", path, "--table=mail"]
    with Client(data_dir=data_dir) as client, closing(sqlite3.connect(path)) as db:
        client.queues.create("jobs")
        with db:
            create_outbox(db, table="mail")
            for queue in ("jobs", "missing"):
                publish_in(db, queue, b"1", table="mail")
        with ForkedPopen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as relay:
            try:
                assert json.loads(relay.stdout.readline()) == {"event": "relaying", "table": "mail"}
                assert "'missing' refuses message 2" in json.loads(relay.stdout.readline())["reason"]
                with closing(AppOutboxDatabase(path, "mail")) as newer, db:
                    newer.open()
                    publish_in(db, "jobs", b"2", table="mail")
                assert json.loads(relay.communicate(timeout=60)[1])["code"] == "D5303"
            finally:
                relay.kill()
        assert [each.body for each in client.queues.peek("jobs")] == [b"1"]


def test_a_script_may_take_each_event_after_the_first_for_a_problem(data_dir, tmp_path):
    path = tmp_path / "app.db"
    command = [sys.executable, "-m", "dep2p", "--data-dir", data_dir, "--json", "queue", "relay", path]
    with closing(sqlite3.connect(path)) as db:
        with db:
            create_outbox(db)
            publish_in(db, "stalled", b"1")
            db.execute("CREATE TRIGGER stall BEFORE DELETE ON dep2p_outbox BEGIN SELECT RAISE(FAIL, 'no'); END")
        with Client(data_dir=data_dir) as client:
            client.queues.create("stalled")
        with ForkedPopen(command, stdout=subprocess.PIPE) as relay:
            try:
                assert json.loads(relay.stdout.readline())["event"] == "relaying"
                assert "the outbox is stalled" in json.loads(relay.stdout.readline())["reason"]
                db.execute("DROP TRIGGER stall")
                for queue in ("missing", "absent"):  # the stall has surely ended before the second
                    with db:
                        publish_in(db, queue, b"2")
                    assert f"{queue!r} refuses message" in json.loads(relay.stdout.readline())["reason"]
            finally:
                relay.kill()


@pytest.mark.long_except("words0-D1001", "words2-D5301")
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["host=127.0.0.1 password=secret"], "D1001"),
        (["postgresql://shop:secret@[::1"], "D1001"),
        (["postgresql://shop:secret@/shop?host=/nonexistent"], "D5301"),
        (["missing.db"], "D1001"),
        (["notes.txt"], "D5301"),
        (["notes.txt", "--table=a b"], "D1001"),
        (["notes.txt", "--poll=0"], "D1001"),
    ],
)
def test_a_wrong_argument_creates_no_file_and_shows_no_password(data_dir, words, code, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("notes.txt").write_text("no database")
    before = set(tmp_path.iterdir())
    assert tree.run(["--data-dir", data_dir, "queue", "relay", *words]) != 0
    said = capsys.readouterr().err
    assert code in said and "secret" not in said
    assert set(tmp_path.iterdir()) == before
