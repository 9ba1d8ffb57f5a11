"""The daemon of a hub."""

import contextlib
import sys
from pathlib import Path
from typing import Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness.environment import process_cpu_s
from bench.harness.processes import WorkerError
from bench.hub.readings import QUEUE, REALM
from bench.log.worker import PATTERN
from bench.upgrade.releases import plain_environment
from dep2p import Dep2pError
from dep2p.client import Client

_POLL_S: Final = 0.02
_BUSY_SHARE: Final = 0.05


class HubProcess:
    """A hub in a folder of its own. Its calls raise WorkerError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.file = folder / "queues.sqlite"
        self._words = [sys.executable, "-m", "dep2p", "--data-dir", str(folder)]
        self._process: trio.Process | None = None

    @property
    def pid(self) -> int:
        """The id of the running daemon."""
        assert self._process is not None
        return self._process.pid

    def client(self) -> contextlib.AbstractAsyncContextManager[Client]:
        """Open a client."""
        return Client.open(data_dir=self.folder)

    async def start(self) -> None:
        """Start the daemon, and return when it answers."""
        log = self.folder.with_suffix(".log")
        with log.open("ab") as output:
            self._process = await trio.lowlevel.open_process(
                [*self._words, "daemon", *DAEMON_OPTIONS], env=plain_environment(), stdout=output, stderr=output
            )
        while self._process.poll() is None:
            with contextlib.suppress(Dep2pError):
                async with self.client() as client:
                    await client.status()
                return
            await trio.sleep(_POLL_S)
        raise WorkerError(f"the hub has ended: {log.read_text(errors='replace')[-400:]}")

    async def stop(self, *, kill: bool = False) -> None:
        """End the daemon, if it runs."""
        if self._process is not None:
            (self._process.kill if kill else self._process.terminate)()
            with trio.CancelScope(shield=True):
                await self._process.wait()

    async def command(self, *words: str, stdin: str = "") -> str:
        """Run a command, and return its output."""
        done = await trio.run_process(
            [*self._words, *words],
            stdin=stdin.encode(),
            env=plain_environment(),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
        if done.returncode:
            raise WorkerError(f"dep2p {words[0]} failed: {done.stderr.decode()}")
        return done.stdout.decode()

    async def invite(self, *terms: str) -> str:
        """Return a new invite."""
        return max((await self.command("realm", "invite", REALM, *terms)).split(), key=len)

    async def until_idle(self) -> None:
        """Wait until the hub has ended its work in the background."""
        while True:
            before_s = process_cpu_s(self.pid)
            await trio.sleep(2)
            if process_cpu_s(self.pid) - before_s < 2 * _BUSY_SHARE:
                return

    async def found(self) -> None:
        """Start a new hub with its realm and its capture."""
        await self.start()
        await self.command("realm", "new", REALM, "--governed", "--authority-key", str(self.folder.with_suffix(".key")))
        async with self.client() as client:
            await client.queues.of(REALM).create(QUEUE, {"capture": PATTERN})
