"""Uses an installed node as its users do. It needs only pytest and paho-mqtt, and runs on every system."""

import asyncio
import contextlib
import ctypes
import json
import os
import queue
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
import trio

from dep2p.base.files.private_file import replace_private_file
from dep2p.base.system.files import is_plain_name, open_descriptor, read_at, replace_file, write_at
from dep2p.base.system.locks import folder_in_use, is_abandoned, lock_file
from dep2p.base.system.permissions import is_private
from dep2p.base.system.process import IS_WINDOWS, KILL, user_data_dir
from dep2p.base.system.sockets import listen_tcp
from dep2p.client import Client
from dep2p.sync import Client as BlockingClient

PYTHON = [sys.executable, "-P"]
WAIT_S = 120
BYTES = b"line\nline\r\n\x00\xff\x1a"
"""What a file in text mode would change."""


class Daemon:
    def __init__(self, folder):
        self.folder, self.log, self.process = folder, folder.with_suffix(".log"), None
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.mqtt_port = free.getsockname()[1]
        self.environment = os.environ | {
            "DEP2P_DATA_DIR": str(folder),
            "DEP2P_LISTEN": "/ip4/127.0.0.1/tcp/0",
            "DEP2P_MQTT_LISTEN": f"127.0.0.1:{self.mqtt_port}",
        }

    def python(self, *words, given=b"", status=0):
        done = subprocess.run([*PYTHON, *words], env=self.environment, input=given, capture_output=True, timeout=WAIT_S)
        assert done.returncode == status, (done.stdout + done.stderr).decode(errors="replace")
        return (done.stderr if status else done.stdout).decode(errors="replace")

    def run(self, *words, **options):
        return self.python("-m", "dep2p", *words, **options)

    def start(self, *words):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*PYTHON, "-m", "dep2p", "daemon", *words],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),  # a console of its own
            )
        self.status = json.loads(self.run("--json", "status", "--wait", "60"))

    def kill(self):
        os.kill(self.status["pid"], KILL)
        self.process.wait(WAIT_S)

    def press_ctrl_c(self):
        if IS_WINDOWS:
            self.python(__file__, str(self.status["pid"]))
        else:
            self.process.send_signal(signal.SIGINT)
        assert self.process.wait(WAIT_S) == 0

    @contextlib.contextmanager
    def device(self, name):
        client, events = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False), queue.Queue()
        client.on_connect = lambda _c, _u, _f, reason, _p: reason.is_failure or events.put("connected")
        client.on_subscribe = client.on_publish = lambda *_: events.put("acknowledged")
        client.on_message = lambda _c, _u, message: events.put(message.payload)
        client.connect("127.0.0.1", self.mqtt_port)
        client.loop_start()
        try:
            assert events.get(timeout=WAIT_S) == "connected"
            yield client, lambda: events.get(timeout=WAIT_S)
        finally:
            client.disconnect()
            client.loop_stop()


@pytest.fixture(autouse=True)
def without_the_users_settings(monkeypatch):
    """This file runs without conftest.py. DEP2P_SOCKET outranks DEP2P_DATA_DIR, and leads to the user's own node."""
    for name in list(os.environ):
        if name.startswith("DEP2P_") and not name.startswith("DEP2P_TEST_"):
            monkeypatch.delenv(name)


@pytest.fixture
def top():
    with tempfile.TemporaryDirectory(prefix="zoë ", ignore_cleanup_errors=True) as name:
        yield Path(name)


def made(folder):
    daemon = Daemon(folder)
    yield daemon
    if daemon.process is not None:
        daemon.process.kill()
        daemon.process.wait()
        print(log := daemon.log.read_text("utf-8", "replace"))
        assert "Traceback" not in log


@pytest.fixture
def ann(top):
    yield from made(top / "ann")


@pytest.fixture
def bob(top):
    yield from made(top / "bob")


def test_the_readme_program_runs_a_second_daemon_is_refused_and_ctrl_c_drains(ann):
    ann.run("config", "check")
    ann.start("--set=control.tls=127.0.0.1:0")
    ann.run("realm", "new", "team")
    readme = (Path(__file__).parents[3] / "README.md").read_text("utf-8")
    assert ann.python("-c", re.findall(r"(?s)```python\n(.*?)```", readme)[0]).strip() == "hello Bob"
    assert f"a daemon with pid {ann.status['pid']} is running" in ann.run("daemon", status=6)
    for words in (f"check --timeout {WAIT_S}", "doctor", "--help", "realm invite team", "dashboard --no-open"):
        ann.run(*words.split())
    assert all(is_private(ann.folder / each) for each in ("", "control.sock", "node.key", "realms/team.realm"))
    ann.press_ctrl_c()
    assert "drained" in ann.log.read_text("utf-8")
    assert "no daemon is running" in ann.run("status", status=3)


@pytest.mark.skipif("DEP2P_TEST_INVITE" not in os.environ, reason="there is no Linux member")
def test_a_linux_member_admits_and_answers(ann):
    ann.start()
    ann.run("realm", "join", "-", given=os.environ["DEP2P_TEST_INVITE"].encode() + b"\r\n")
    assert ann.run("request", os.environ["DEP2P_TEST_PEER"], "system", "?").strip() == "Linux"


@pytest.mark.parametrize("transport", ["tcp/0", "udp/0/quic-v1", "tcp/0/ws"])
def test_two_members_exchange_a_large_request(ann, bob, transport):
    async def ask():
        async with Client.open(data_dir=bob.folder) as client:
            return await client.request(ann.status["peer_id"], "echo", body, timeout_s=WAIT_S)

    for each in (ann, bob):
        each.start("--listen", f"/ip4/127.0.0.1/{transport}")
    ann.run("realm", "new", "team")
    bob.run("realm", "join", "-", given=ann.run("realm", "invite", "team").encode())
    with BlockingClient.open(data_dir=ann.folder) as server:

        @server.on_request("echo")
        def echo(given: bytes) -> bytes:
            return given

        body = os.urandom(900_000)
        assert trio.run(ask) == body


def test_a_queue_mqtt_and_a_trace_survive_a_kill_and_a_restore(ann, bob, top):
    def has_all(daemon):
        assert daemon.status["peer_id"] == peer
        with daemon.device("display") as (_, heard):
            assert heard() == BYTES
        worker = "import sys; open(sys.argv[1], 'wb').write(sys.stdin.buffer.read())"
        daemon.run(
            "queue",
            "consume",
            "jobs",
            "workers",
            "-n",
            "1",
            "--exec",
            f'"{sys.executable}" -c "{worker}" "{top / "job"}"',
        )
        assert (top / "job").read_bytes() == BYTES
        (top / "job").unlink()

    ann.start("--set=trace.enabled=true")
    peer = ann.status["peer_id"]
    ann.run("realm", "new", "team")
    ann.run("queue", "create", "jobs")
    ann.run("queue", "put", "jobs", "-", given=BYTES)
    with ann.device("display") as (client, heard):
        client.subscribe("room", 1)
        assert heard() == "acknowledged"
    with ann.device("sensor") as (client, heard):
        client.publish("room", BYTES, 1)
        assert heard() == "acknowledged"
    ann.run("backup", top / "live.tar")
    ann.run("queue", "backup", top / "queues.copy")
    assert "stop it first" in ann.run("restore", top / "live.tar", "--yes", status=6)
    assert "in use" in ann.run("queue", "restore", top / "queues.copy", "--yes", status=6)

    ann.kill()
    assert "stale lock" in ann.run("status", status=3)
    ann.run("backup", top / "killed.tar")
    ann.start("--set=trace.enabled=true")
    has_all(ann)
    ann.run("shutdown")
    assert ann.process.wait(WAIT_S) == 0
    traces = [each for each in (ann.folder / "trace").rglob("*.zst")]
    assert traces and not [each for each in traces if each.name.startswith(".")]
    ann.run("queue", "restore", top / "queues.copy", "--yes")

    for daemon, archive in ((ann, "killed.tar"), (bob, "live.tar")):
        daemon.run("restore", top / archive, "--yes")
        daemon.run("verify")
        daemon.start()
        has_all(daemon)
        daemon.kill()


def test_an_embedded_node_locks_its_folder(ann):
    async def main():
        async with Client.embedded(data_dir=ann.folder, listen=["/ip4/127.0.0.1/tcp/0"]) as client:
            assert (await client.status()).pid == os.getpid()
            assert "embedded node" in await asyncio.to_thread(ann.run, "daemon", status=6)

    asyncio.run(main())


def test_open_files_keep_their_bytes_and_can_be_renamed_and_replaced(top):
    descriptor = open_descriptor(top / "a", os.O_RDWR | os.O_CREAT)
    lock_file(descriptor, wait=False)
    write_at(descriptor, BYTES, 0)
    replace_file(top / "a", top / "b")
    with open(top / "b", "r+b", opener=open_descriptor) as second:
        with pytest.raises(BlockingIOError):
            lock_file(second.fileno(), wait=False, shared=True)
        assert read_at(second.fileno(), 100, 0) == BYTES
        os.close(descriptor)
        lock_file(second.fileno(), wait=True)
    threading.Timer(0.05, (top / "b").open("rb").close).start()
    replace_private_file(top / "b", b"new")
    assert (top / "b").read_bytes() == b"new"


def test_folders_names_and_ports(top):
    with folder_in_use(top):
        assert not is_abandoned(top)
    assert is_abandoned(top)
    assert is_plain_name("console.realm") and {*map(is_plain_name, ("C:x", "nul", "a."))} == {not IS_WINDOWS}
    with listen_tcp("127.0.0.1", 0, 1) as first, pytest.raises(OSError):
        listen_tcp(*first.getsockname(), 1)
    assert (user_data_dir("unused", {"LOCALAPPDATA": str(top)}) == top / "unused") == IS_WINDOWS


def test_a_listener_gets_its_port_again_while_an_old_connection_lingers():
    with listen_tcp("127.0.0.1", 0, 1) as first, socket.create_connection(address := first.getsockname()):
        first.accept()[0].close()
        first.close()
        with listen_tcp(*address, 1) as second:
            assert second.getsockname() == address


if __name__ == "__main__":  # presses Ctrl-C in the console of a Windows process
    kernel = ctypes.windll.kernel32
    kernel.FreeConsole()
    assert kernel.AttachConsole(int(sys.argv[1]))
    kernel.SetConsoleCtrlHandler(None, True)
    assert kernel.GenerateConsoleCtrlEvent(signal.CTRL_C_EVENT, 0)
