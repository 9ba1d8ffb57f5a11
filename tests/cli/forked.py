"""Runs a command in a process that is forked with its modules loaded, since loading is most of a short command's time.

Daemons, background commands and the commands of the documents start a new interpreter, as a user's do.
"""

import multiprocessing
import os
import pkgutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from dep2p.cli import commands
from dep2p.cli.main import main

_COMMANDS = [each.name for each in pkgutil.walk_packages(commands.__path__, f"{commands.__name__}.")]
_CLIENT = ["dep2p.client.client", "dep2p.client.queues.queues", "anyio._backends._asyncio"]
_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(["dep2p.cli.tree", *_CLIENT, *_COMMANDS])


def run_forked(
    words: Sequence[str], environment: Mapping[str, str], timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run `dep2p` with empty input, and return as `subprocess.run` does."""
    with tempfile.TemporaryDirectory() as folder:
        out, err = Path(folder, "out"), Path(folder, "err")
        process = _FORKS.Process(target=_run, args=([os.fspath(word) for word in words], environment, out, err))
        process.start()
        try:
            process.join(timeout_s)
            if process.exitcode is None:
                raise subprocess.TimeoutExpired(words, timeout_s)
            return subprocess.CompletedProcess(words, process.exitcode, out.read_text(), err.read_text())
        finally:
            process.kill()
            process.join()
            process.close()


def _run(words: Sequence[str], environment: Mapping[str, str], out: Path, err: Path) -> None:
    os.environ.clear()
    os.environ.update(environment)
    for descriptor, path in enumerate([out, err], start=1):
        with path.open("wb") as file:
            os.dup2(file.fileno(), descriptor)
    main(words)
