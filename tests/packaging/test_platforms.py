"""The daemon and the commands on macOS, as far as Linux can show them."""

import json
import select
import signal
import socket
import sys
from pathlib import Path

import pytest

from dep2p.base.system.sockets import peer_state
from tests.cli.real_daemons_setup import Person, finish, wait_for
from tests.storage.servers import free_port

OTHER_PLATFORM = str(Path(__file__).with_name("other_platform.py"))
pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


@pytest.mark.parametrize("has_pollrdhup", [True, False])
def test_a_half_close_is_told_from_a_close(has_pollrdhup, monkeypatch):
    if not has_pollrdhup:
        monkeypatch.delattr(select, "POLLRDHUP")
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert peer_state(ours.fileno()) == "open"
        theirs.sendall(b"request")
        assert peer_state(ours.fileno()) == "open"
        assert ours.recv(100) == b"request"
        theirs.shutdown(socket.SHUT_WR)
        assert peer_state(ours.fileno()) == "half-closed"
        theirs.close()
        assert peer_state(ours.fileno()) == "closed"


@pytest.mark.unforked  # the other platform shows only to modules that load after it is set up
def test_a_daemon_without_the_names_of_linux_serves_commands(tmp_path):
    as_on_macos = [sys.executable, OTHER_PLATFORM, "darwin"]
    with Person(tmp_path, "mac", as_on_macos) as mac, Person(tmp_path, "laptop", as_on_macos) as laptop:
        (mac.directory / "config.toml").write_text(f'[control]\ntls = "127.0.0.1:{free_port()}"\n')
        mac.start()
        mac.run("realm", "new", "team")
        mac.run("queue", "create", "jobs")
        add_context, token = mac.run("token", "show").stdout.splitlines()

        del laptop.environment["DEP2P_DATA_DIR"]
        laptop.environment["XDG_CONFIG_HOME"] = str(laptop.directory)
        laptop.run(*add_context.split()[1:], data=token)
        laptop.run("context", "select", add_context.split()[3])
        assert "doctor" in laptop.run("--help").stdout
        assert "internal error" not in "".join(laptop.run("doctor", expect=None).stderr)

        reader = laptop.background("subscribe", "chat", "--json", "-n", "1")
        laptop.run("publish", "chat", "--lines", data="hello\n")
        assert json.loads(finish(reader)[0])["text"] == "hello"

        done = tmp_path / "done"
        laptop.run("queue", "put", "jobs", "work")
        worker = laptop.background("queue", "consume", "jobs", "workers", "--exec", f"tee {done}")
        wait_for("the worker's command", lambda: done.exists() and done.read_text() == "work")
        worker.send_signal(signal.SIGTERM)
        finish(worker, 128 + signal.SIGTERM)

        mac.kill(signal.SIGTERM)
        assert mac.daemon.returncode == 0
        assert "does not exist on" not in (mac.directory / "daemon.log").read_text()
