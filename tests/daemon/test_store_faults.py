"""A daemon whose store's server freezes, is taken over or is flushed, as its operator sees it."""

import signal
import subprocess
import sys
import time

import pytest
import redis

from dep2p.storage.factory import open_url
from tests.storage import servers

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]
everywhere = pytest.mark.parametrize("server", ["postgres", "mariadb", "redis"], indirect=True)


@pytest.fixture
def server(request):
    made = servers.of_kind(request.param)
    made.start()
    yield made
    made.signal_all(signal.SIGKILL)
    made.remove()


@pytest.fixture
def daemon(server, start, data_dir):
    made = start(data_dir, "--set", f"queues.store={server.url}").wait_ready()
    with made.http() as http:
        http.post("/v1/queues", json={"name": "jobs"}).raise_for_status()
    assert _put(made, "before").is_success
    return made


def _put(daemon, body):
    with daemon.http() as http:
        return http.post("/v1/queues/jobs/messages", json={"body": body, "encoding": "utf-8"}, timeout=120)


def _command(daemon, *words):
    command = [sys.executable, "-m", "dep2p", "--data-dir", str(daemon.data_dir), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def _wait_unready(daemon):
    while (answer := daemon.get("/readyz"))["ready"]:
        time.sleep(0.1)
    return answer["reasons"][0]


@pytest.mark.long
@everywhere
def test_a_frozen_server_is_reported_and_survived_and_does_not_prevent_a_stop(server, daemon):
    server.signal_all(signal.SIGSTOP)
    assert _put(daemon, "unknown").json()["code"] in ("D5301", "D5304")
    assert "queue store is failing" in _wait_unready(daemon)
    assert "queue store is failing" in _command(daemon, "check")
    assert _command(daemon, "status").count("queue store is failing") == 1
    server.signal_all(signal.SIGCONT)
    server._process.send_signal(signal.SIGCONT)
    daemon.wait_ready()
    assert _put(daemon, "after").is_success
    stored = _command(daemon, "queue", "peek", "jobs")
    assert (stored.count("before"), stored.count("after")) == (1, 1)
    assert stored.count("unknown") <= 1
    server.signal_all(signal.SIGSTOP)
    assert daemon.end(timeout_s=60) == 0
    assert "does not answer" in daemon.stderr()


@pytest.mark.long
@everywhere
def test_a_daemon_whose_store_was_taken_over_exits(server, daemon):
    daemon.send_signal(signal.SIGSTOP)
    other = open_url(server.url, "always")
    other.open()
    daemon.send_signal(signal.SIGCONT)
    assert daemon.process.wait(60) == 6
    other.close()
    assert "taken over by another process" in daemon.stderr()


@pytest.mark.long
@pytest.mark.parametrize("server", ["redis"], indirect=True)
def test_an_eviction_is_reported_until_it_is_acknowledged_and_a_flush_ends_the_daemon(server, daemon, start):
    with redis.Redis.from_url(server.url) as db:
        assert db.delete(*db.keys("dep2p:log:*"))
        assert "lost queued messages" in _wait_unready(daemon)
        assert "Lost queued messages" in _command(daemon, "check")
        _command(daemon, "losses", "--acknowledge")
        assert daemon.get("/readyz")["ready"]
        assert _put(daemon, "after").is_success
        db.flushdb()
    assert daemon.process.wait(60) == 1
    assert "gone from their server" in daemon.stderr()
    again = start(daemon.data_dir, "--set", f"queues.store={server.url}")
    while again.process.poll() is None and not again.socket.exists():
        time.sleep(0.1)
    assert "the server was flushed" in _command(again, "check")
    assert "lost queues or messages" in _wait_unready(again)
