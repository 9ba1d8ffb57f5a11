"""examples/flask_app.py under gunicorn, whose workers are forked after the client is made, and its queue's worker."""

import os
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress

import httpx
import pytest

from dep2p.sync import Client
from tests.examples.programs import EXAMPLES, WAIT_S, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def environment_of(member, home):
    environ = {key: value for key, value in os.environ.items() if not key.startswith("DEP2P_")}
    return environ | {"DEP2P_DATA_DIR": str(member.directory), "HOME": str(home), "XDG_RUNTIME_DIR": str(home)}


def test_forked_workers_store_notes_over_a_killed_worker_and_a_restart_of_the_daemon(team, tmp_path):
    stored, workers = [], set()
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/notes"
    command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--threads=4", "flask_app:app"]
    environ = environment_of(team.ann, tmp_path)

    def post():
        with httpx.Client(verify=False, timeout=WAIT_S) as http:  # it would load all certificates for each post
            return http.post(url, data={"text": f"note {len(stored)}"})

    def count_workers():
        answer = post()
        assert answer.status_code == 201, answer.text
        stored.append(answer.json()["text"])
        workers.add(answer.json()["worker"])
        return len(workers)

    with listener:
        command.append(f"--bind=fd://{listener.fileno()}")
        server = subprocess.Popen(
            command, cwd=EXAMPLES, env=environ, pass_fds=[listener.fileno()], stderr=subprocess.PIPE, text=True
        )
    with server:
        try:
            wait_for("an answer of each worker", lambda: count_workers() == 2)
            os.kill(min(workers), signal.SIGKILL)
            wait_for("an answer of the new worker", lambda: count_workers() == 3)
            team.ann.end(signal.SIGTERM)
            refused = post()
            team.ann.start()
            assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
            count_workers()
            assert httpx.get(url).json()[0]["text"] == "note 0"
            assert httpx.post(url).status_code == 400
        finally:
            server.terminate()
            errors = server.communicate(timeout=WAIT_S)[1]
    assert server.returncode == 0 and server.pid not in workers and "Traceback" not in errors, errors
    with Client(data_dir=team.ann.directory) as client, client.queues.export("notes") as notes:
        assert [each.body.decode() for each in notes] == stored


def test_the_worker_archives_each_note_with_a_connection_of_its_own(team, tmp_path):
    def archived():
        with closing(sqlite3.connect(tmp_path / "notes.db")) as database, suppress(sqlite3.OperationalError):
            return {text for (text,) in database.execute("select text from notes")}
        return set()

    texts = {f"job {number}" for number in range(20)}
    with Client(data_dir=team.ann.directory) as client:
        client.queues.create("notes").publish_many(sorted(texts))
    command = [sys.executable, "-m", "flask", "--app", EXAMPLES / "flask_app", "work"]
    environ = environment_of(team.ann, tmp_path)
    with subprocess.Popen(command, cwd=tmp_path, env=environ, stderr=subprocess.PIPE, text=True) as worker:
        try:
            wait_for("the archive of all notes", lambda: worker.poll() is not None or texts <= archived())
        finally:
            worker.terminate()
            errors = worker.communicate(timeout=WAIT_S)[1]
    assert (worker.returncode, errors) == (0, "") and texts <= archived()
