"""Two daemons, driven through the control API and the commands alone."""

import base64
import contextlib
import http.client
import json
import os
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from bench.history import shifted
from tests.forks.popen import ForkedPopen, run_forked

DEP2P = str(Path(sys.executable).with_name("dep2p"))
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("DEP2P_", "XDG_"))}
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
STRANGER = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"


def b64(data):
    return base64.b64encode(data).decode()


class Refused(Exception):
    pass


class Daemon:
    def __init__(self, root, name):
        self.root, self.name, self.process = root, name, None
        self._program = [sys.executable, "-P", DEP2P]

    def start_soon_after(self, archive, later_s=7_200):
        return self.soon_after(archive).start()

    def soon_after(self, archive, later_s=7_200):
        """Set the clock to shortly after the archive was made. Otherwise its keys and messages would age."""
        with tarfile.open(archive) as tar:
            made_s = max(each.mtime for each in tar)
        clock = self.root / f"{self.name}.clock"
        if not clock.exists():  # it must not go back at a restart
            clock.write_bytes(struct.pack("d", made_s + later_s - time.time()))
        self._program = [sys.executable, "-P", shifted.__file__, clock, "dep2p.cli.main"]
        return self

    def start(self, *flags):
        flags += ("--set", "node.port_mapping=off")
        with open(self.root / f"{self.name}.log", "ab") as log:
            command = [*self._program, "--data-dir", self.name, "daemon", "--listen", LOOPBACK, *flags]
            environment = ENVIRONMENT | {"HOME": str(self.root)}
            self.process = ForkedPopen(command, cwd=self.root, env=environment, stdout=log, stderr=log)
        return self

    def ready(self):
        def answers():
            if self.process.poll() is not None:
                raise Refused(f"{self.name} does not start: " + (self.root / f"{self.name}.log").read_text()[-600:])
            with contextlib.suppress(OSError):
                return self.status_of("/readyz") == 200

        until(answers, f"{self.name} is ready", 90)
        self.status = self.call("GET", "/v1/status")
        self.peer = self.status["peer_id"]
        return self

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    @contextlib.contextmanager
    def feed(self, method, path, body=None, check=True, token=None):
        with contextlib.closing(http.client.HTTPConnection("dep2p")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(60)
            connection.sock.connect(str(self.root / self.name / "control.sock"))
            headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {token}"} if token else {})
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            with connection.getresponse() as answer:
                if check and answer.status >= 300:
                    raise Refused(f"{method} {path}: {answer.status} {answer.read().decode()[:300]}")
                yield answer

    def call(self, method, path, body=None):
        with self.feed(method, path, body) as answer:
            return json.loads(answer.read())

    def status_of(self, path, token=None):
        with self.feed("GET", path, check=False, token=token) as answer:
            return answer.status

    def run(self, *words, timeout_s=90):
        environment = ENVIRONMENT | {"HOME": str(self.root)}
        command = [*self._program, "--data-dir", self.name, *words]
        return run_forked(command, cwd=self.root, env=environment, timeout_s=timeout_s)

    def command(self, *words, timeout_s=90):
        done = self.run(*words, timeout_s=timeout_s)
        if done.returncode:
            raise Refused(f"dep2p {' '.join(words)[:80]}: {done.stderr[:300]}")
        return done.stdout.strip()

    def subscribe(self, count, *words):
        """The texts of the first messages of a subscription in the realm team."""
        lines = self.command("subscribe", *words, "--realm", "team", "--count", str(count)).splitlines()
        return [line.split()[-1] for line in lines]

    def put(self, queue, place, body, delay_s=0.0, **more):
        fields = {"body": b64(body), "delay_s": delay_s}
        return self.call("POST", f"/v1/queues/{queue}/messages?{place}", fields | more)["id"]

    def settle(self, consumer, message, do, **more):
        body = {"results": [{"id": message["id"], "do": do, **more}], "durable": True}
        assert not self.call("POST", f"/v1/queue-consumers/{consumer}/results", body).get("refused")

    @contextlib.contextmanager
    def consume(self, queue, place, channel, query=""):
        with self.feed(
            "POST", f"/v1/queues/{queue}/channels/{channel}/consume?" + "&".join(filter(None, (place, query)))
        ) as lines:
            yield json.loads(lines.readline())["consumer"], lambda: json.loads(lines.readline())

    def members_up(self, realm):
        return {m["peer"] for m in self.call("GET", f"/v1/realms/{realm}/members")["members"] if m["state"] == "up"}


def until(test, what, seconds=60):
    deadline = time.monotonic() + seconds
    while not test():
        if time.monotonic() > deadline:
            raise Refused(f"not within {seconds} s: {what}")
        time.sleep(0.05)


def facts(message):
    """What a message must keep, under the same names for every release."""
    found = {"id": message.get("message_id", message["id"]), "body": message.get("body", message.get("data"))}
    return found | {
        name: message.get(name) or empty
        for name, empty in (("key", ""), ("tags", []), ("priority", 0), ("headers", {}))
    }


def meet(ann, bob):
    bob.call(
        "POST",
        "/v1/peers",
        {"addr": ann.call("GET", "/v1/status")["listen"][0].partition("/p2p/")[0] + "/p2p/" + ann.peer},
    )
    until(lambda: bob.peer in ann.members_up("team") and ann.peer in bob.members_up("team"), "ann and bob are members")


@contextlib.contextmanager
def two_daemons():
    """A temporary folder and the daemons ann and bob in it, not started yet. They are killed at the end."""
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        ann, bob = Daemon(Path(folder), "ann"), Daemon(Path(folder), "bob")
        try:
            yield Path(folder), ann, bob
        finally:
            ann.kill()
            bob.kill()


def pack(root, archive):
    def clean(entry):
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if entry.name.endswith((".log", ".lock", "-shm")) else entry

    with tarfile.open(archive, "w:gz") as tar:
        for path in sorted(root.iterdir()):
            tar.add(path, path.name, filter=clean)


def unpack(archive, root):
    subprocess.run(["tar", "--no-same-owner", "--xattrs", "-xpf", archive, "-C", root], check=True)
