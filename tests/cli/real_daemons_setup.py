"""What `test_real_daemons.py` shares with other tests."""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from tests.forks.popen import ForkedPopen, run_forked

DEP2P = [sys.executable, "-m", "dep2p.cli.main"]
WAIT_S = 60.0


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    """Until the condition holds; its value."""
    deadline = time.monotonic() + WAIT_S
    while True:
        began = time.monotonic()
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, f"{what} did not happen in {WAIT_S:g} s"
        # A condition that starts a command would else take a whole core from what it waits for.
        time.sleep(min(0.05 + time.monotonic() - began, 0.5))


class Person:
    """A data directory, its daemon, and the command line that talks to it."""

    def __init__(self, root: Path, name: str, program: list[str] = DEP2P) -> None:
        self.program = program
        self.directory = root / name
        self.directory.mkdir(mode=0o700)
        names = ("DEP2P_DATA_DIR", "DEP2P_SOCKET", "DEP2P_CONFIG")
        self.environment = {key: value for key, value in os.environ.items() if key not in names}
        self.environment |= {"DEP2P_DATA_DIR": str(self.directory), "NO_COLOR": "1"}
        self.children: list[subprocess.Popen[str]] = []
        self.daemon: subprocess.Popen[bytes] | None = None
        self.peer_id = ""
        self.listen = "/ip4/127.0.0.1/tcp/0"
        self.machine: list[str] = []
        """The words that run a command on its machine in a network laboratory."""

    def start(self, *options: str) -> None:
        with (self.directory / "daemon.log").open("ab") as log:
            self.daemon = ForkedPopen(
                [*self.machine, *self.program, "daemon", "--listen", self.listen, *options],
                env=self.environment, stdout=log, stderr=log,
            )  # fmt: skip
        wait_for("the daemon's start", self._answers)

    def _answers(self) -> bool:
        assert self.daemon is not None and self.daemon.poll() is None, (self.directory / "daemon.log").read_text()
        with socket.socket(socket.AF_UNIX) as control:  # costs nothing, where each command is a new process
            if control.connect_ex(f"{self.environment['DEP2P_DATA_DIR']}/control.sock"):
                return False
        status = self.run("--json", "status", expect=None)
        if status.returncode == 0:
            self.peer_id = json.loads(status.stdout)["peer_id"]
        return status.returncode == 0

    def keep_port(self) -> None:
        """Listen on the running daemon's port after a restart too, where those who knew it find it again."""
        self.listen = self.json("status")["listen"][0].partition("/p2p/")[0]

    def kill(self, number: int) -> None:
        assert self.daemon is not None
        self.daemon.send_signal(number)
        self.daemon.wait(WAIT_S)

    def run(self, *words: str, expect: int | None = 0, data: str | None = None) -> "subprocess.CompletedProcess[str]":
        done = run_forked([*self.program, *words], env=self.environment, data=data, timeout_s=WAIT_S)
        assert expect is None or done.returncode == expect, (words, done.returncode, done.stdout, done.stderr)
        return done

    def json(self, *words: str) -> Any:
        return json.loads(self.run("--json", *words).stdout)

    def background(self, *words: str) -> "subprocess.Popen[str]":
        """A command that waits for others; returns when it is registered."""
        child = ForkedPopen(
            [*self.program, *words], env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        self.children.append(child)
        assert child.stderr is not None
        line = child.stderr.readline()
        while line.startswith("unfinished: "):
            line = child.stderr.readline()
        assert line.startswith(("waiting for", "serving")), line
        return child

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        children: list[subprocess.Popen[Any]] = [*self.children]
        for child in children + ([self.daemon] if self.daemon else []):
            if child.poll() is None:
                child.kill()
            child.wait(WAIT_S)
            for stream in (child.stdout, child.stderr):
                if stream is not None:
                    stream.close()


def finish(child: "subprocess.Popen[str]", code: int = 0) -> tuple[str, str]:
    out, err = child.communicate(timeout=WAIT_S)
    assert child.returncode == code, (out, err)
    return out, err


def see_each_other(*people: Person) -> None:
    for one in people:
        others = {other.peer_id for other in people if other is not one}

        def up(one: Person = one, others: set[str] = others) -> bool:
            members = one.json("realm", "members", "team")["members"]
            return others <= {member["peer"] for member in members if member["state"] == "up"}

        wait_for("seeing the other members", up)
