"""A daemon that changes its release."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from bench.harness.processes import WorkerError
from bench.harness.servers import free_port
from bench.upgrade.releases import daemon_command, plain_environment
from dep2p import Dep2pError

WAIT_S: Final = 120.0
"""The timeout of each call and of each step. It must cover a restart on a busy machine."""
PAUSE_S: Final = 0.1


class UpgradedDaemon:
    """One data directory and one port, served by one release after the other."""

    def __init__(self, data_dir: Path, *options: str) -> None:
        self._options = options
        self.data_dir = data_dir
        self._port = free_port()
        self._process: trio.Process | None = None

    async def start(self, tree: Path) -> None:
        with self.data_dir.with_suffix(".log").open("ab") as log:
            command = [*daemon_command(tree, self.data_dir, self._port), *self._options]
            self._process = await trio.lowlevel.open_process(command, env=plain_environment(), stderr=log)

    async def stop(self) -> None:
        """Let the daemon drain, as a service manager does."""
        if self._process is not None:
            self._process.terminate()
            await self._process.wait()

    async def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            with trio.CancelScope(shield=True):
                await self._process.wait()


async def until(what: str, condition: Callable[[], Awaitable[object]]) -> None:
    """Wait for a condition. Raises WorkerError."""
    with trio.move_on_after(WAIT_S):
        while True:
            with suppress(Dep2pError):
                if await condition():
                    return
            await trio.sleep(PAUSE_S)
    raise WorkerError(f"{what} did not happen in {WAIT_S:g} s")
