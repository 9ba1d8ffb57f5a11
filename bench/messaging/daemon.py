"""The idle daemon, as users run it: ``dep2p daemon`` in a realm, with everything on."""

import os
import sys
import tempfile
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio
from trio.socket import AF_UNIX, SOCK_DGRAM

from bench.harness.environment import process_rss_kb
from bench.harness.processes import WorkerError, other_process
from dep2p import Realm

_READY_TIMEOUT_S = 60.0
_OPTIONS = (
    *("--listen", "/ip4/127.0.0.1/tcp/0"),
    *("--listen", "/ip4/127.0.0.1/tcp/0/ws"),
    *("--listen", "/ip4/127.0.0.1/udp/0/quic-v1"),
    *("--set", "control.tcp=127.0.0.1:0"),
    *("--set", "node.dht=true"),
    *("--set", "node.relay=server"),
)
"""All that can be on without leaving the loopback interface, as mDNS would."""


async def idle_daemon_kb(bootstrap: str) -> float:
    """Resident memory of a daemon in a realm of its own when it says that it is ready, KB.

    ``bootstrap`` is the address of a node, for the DHT. Raises WorkerError when the daemon is never ready.
    """
    async with ready_daemon(Realm.generate("bench"), "--bootstrap", bootstrap, *_OPTIONS) as (pid, _):
        return process_rss_kb(pid)


@contextmanager
def directory_in(realm: Realm) -> Generator[str]:
    """Give a new data directory whose node joins the realm."""
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as directory:
        realms = Path(directory) / "realms"
        realms.mkdir(mode=0o700)
        realm.save(realms / "bench.realm")
        yield directory


@asynccontextmanager
async def ready_daemon(realm: Realm, *options: str) -> AsyncGenerator[tuple[int, str]]:
    """Run a daemon, and give its process id and data directory when it is ready. Raises WorkerError."""
    with directory_in(realm) as directory:
        async with daemon_in(directory, *options) as process:
            yield process.pid, directory


@asynccontextmanager
async def daemon_in(directory: str, *options: str) -> AsyncGenerator[trio.Process]:
    """Run a daemon on a data directory, and give its process when it is ready. Raises WorkerError."""
    said = str(Path(directory) / "said")
    await trio.Path(said).unlink(missing_ok=True)
    with trio.socket.socket(AF_UNIX, SOCK_DGRAM) as listener:
        await listener.bind(said)
        command = [sys.executable, "-m", "dep2p", "--data-dir", directory, "daemon", *options]
        settings = {name: value for name, value in os.environ.items() if not name.startswith("DEP2P_")}
        async with other_process(command, settings | {"NOTIFY_SOCKET": said}) as process:
            with trio.move_on_after(_READY_TIMEOUT_S) as waiting:
                while b"READY=1" not in await listener.recv(4_096):
                    pass
            if waiting.cancelled_caught:
                raise WorkerError(f"the daemon was not ready in {_READY_TIMEOUT_S:g} s: {' '.join(command)}")
            yield process
