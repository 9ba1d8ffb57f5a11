"""folders: `dep2p stream send` beside `rsync --fsync` through its daemon, over loopback.

Both sides are timed as commands, from start to exit. The CPU time is that of all processes of a side. Only dep2p
encrypts, and syncs the directories. ``folders/single/cpu`` sets a small file that a program sends by itself beside a
stream that makes the same three exchanges, and stores nothing.
"""

import filecmp
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.compare import TINY, Run, alternate
from bench.harness.environment import family_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client
from dep2p.client.streams import ClientStream

_FOLDERS: Final = {"3000": (3_000, 2_000), "30000": (30_000, 2_000), "large": (10, 100_000_000)}
"""The number of files, and the bytes of each."""
_FILES_PER_DIRECTORY: Final = 100
_SINGLE_FILES: Final = 200
_EXCHANGES: Final = 3


class _Side:
    """A command that sends ``source`` to ``inbox``, when the folder is put before its last ``trailing`` words."""

    def __init__(self, words: Sequence[str], trailing: Sequence[str], inbox: Path) -> None:
        self._words, self._trailing, self._inbox = words, trailing, inbox

    async def measure(self, source: Path) -> list[tuple[float, float]]:
        """Send a folder twice, and return the seconds and the CPU seconds of each time."""
        times: list[tuple[float, float]] = []
        for _ in range(2):
            os.sync()
            began_cpu_s, began_s = family_cpu_s(), time.perf_counter()
            await trio.run_process([*self._words, str(source), *self._trailing], stdout=subprocess.DEVNULL)
            times.append((time.perf_counter() - began_s, family_cpu_s() - began_cpu_s))
        _check_and_delete(source, self._inbox / source.name)
        return times


async def folders(run: Run) -> list[Result]:
    """Measure both sides."""
    if shutil.which("rsync") is None:
        raise WorkerError(str(servers.missing("rsync")))
    results: list[Result] = []
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-folders-")))
        desk, worker, peer = await _connected_daemons(stack)
        results.append(await _single_files(run, root, desk, worker))
        ours, receiver = await _started_dep2p(stack, root, desk, worker, peer)
        theirs = await _started_rsync(stack, root)
        for name, (count, size_bytes) in _FOLDERS.items():
            if run.effort is TINY:
                count, size_bytes = max(2, count // 300), min(size_bytes, 2_000_000)
            source = _written(root / name, count, size_bytes)
            rounds = await alternate(run, [partial(side.measure, source) for side in (ours, theirs)])
            shutil.rmtree(source)
            for again, case in enumerate((name, f"{name}/unchanged")[: 1 if name == "large" else 2]):
                for which, suffix in enumerate(("", "/cpu")):
                    mine, other = ([Sample(each[again][which]) for each in side] for side in rounds)
                    counts = {"receiver_peak_mb": _peak_mb(receiver)} if not (again or which) else {}
                    target = 0.5 if not again and name != "large" else None
                    results.append(Result(f"folders/{case}{suffix}", "seconds", "rsync", mine, other, counts, target))
    return results


async def _connected_daemons(stack: AsyncExitStack) -> tuple[str, str, str]:
    """Return the data directories of the sender and the receiver, and the receiver's id."""
    realm = Realm.generate("bench")
    desk, worker = [(await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS)))[1] for _ in range(2)]
    async with Client.open(data_dir=desk) as sender, Client.open(data_dir=worker) as receiver:
        await sender.connect((await receiver.listen_addrs())[0])
        return desk, worker, await receiver.peer_id()


async def _single_files(run: Run, root: Path, desk: str, worker: str) -> Result:
    files = list(_written(root / "single", 5 if run.effort is TINY else _SINGLE_FILES, 2_000).rglob("*.png"))

    async def echo(streams: AsyncIterator[ClientStream]) -> None:
        async for stream in streams:
            async with stream:
                async for item in stream:
                    await stream.send(item)

    async def exchange(_file: Path) -> None:
        async with sender.stream(peer, "echo") as stream:
            for _ in range(_EXCHANGES):
                await stream.send(b"item")
                await stream.receive()
            await stream.send_eof()
            await stream.receive()

    async def measure(send: Callable[[Path], Awaitable[object]]) -> Sample:
        async with receiver.receive_files(tempfile.mkdtemp(dir=root)):
            began_s = family_cpu_s()
            for file in files:
                await send(file)
            return Sample((family_cpu_s() - began_s) * 1_000 / len(files))

    async with Client.open(data_dir=desk) as sender, Client.open(data_dir=worker) as receiver:
        peer = await receiver.peer_id()
        async with receiver.accept("echo") as streams, trio.open_nursery() as nursery:
            nursery.start_soon(echo, streams)
            sends = partial(sender.send_file, peer), exchange
            ours, bare = await alternate(run, [partial(measure, each) for each in sends])
            nursery.cancel_scope.cancel()
    return Result("folders/single/cpu", "ms", "a bare stream", ours, bare)


async def _started_dep2p(stack: AsyncExitStack, root: Path, desk: str, worker: str, peer: str) -> tuple[_Side, int]:
    """Return the side, and the process id of its receiving command."""
    dep2p = sys.executable, "-m", "dep2p", "--data-dir"
    command = [*dep2p, worker, "stream", "receive", str(root / "ours")]
    process = await trio.lowlevel.open_process(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    stack.push_async_callback(_end, process)
    assert process.stderr is not None
    await process.stderr.receive_some()  # it says that it waits
    return _Side([*dep2p, desk, "stream", "send", peer], [], root / "ours"), process.pid


async def _started_rsync(stack: AsyncExitStack, root: Path) -> _Side:
    inbox, settings, port = root / "theirs", root / "rsyncd.conf", servers.free_port()
    owner = "uid = 0\ngid = 0\n" if os.geteuid() == 0 else ""  # root's daemon would become nobody
    inbox.mkdir()
    settings.write_text(f"use chroot = no\nreverse lookup = no\n{owner}[inbox]\npath = {inbox}\nread only = no\n")
    command = ["rsync", "--daemon", "--no-detach", f"--config={settings}", "--address=127.0.0.1", f"--port={port}"]
    process = await trio.lowlevel.open_process([*command, f"--log-file={root}/rsyncd.log"], stdin=subprocess.DEVNULL)
    stack.push_async_callback(_end, process)
    url = f"rsync://127.0.0.1:{port}/inbox/"
    while (await trio.run_process(["rsync", url], check=False, capture_stdout=True, capture_stderr=True)).returncode:
        if process.returncode is not None:
            raise WorkerError("rsync's daemon has ended at its start")
        await trio.sleep(0.1)
    return _Side(["rsync", "--recursive", "--times", "--fsync"], [url], inbox)


async def _end(process: trio.Process) -> None:
    process.kill()
    with trio.CancelScope(shield=True):
        await process.wait()


def _written(folder: Path, count: int, size_bytes: int) -> Path:
    for number in range(count):
        path = folder / f"plate{number // _FILES_PER_DIRECTORY}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size_bytes))
    return folder


def _check_and_delete(source: Path, copy: Path) -> None:
    for path in source.rglob("*.png"):
        if not filecmp.cmp(path, copy / path.relative_to(source), shallow=False):
            raise WorkerError(f"the copy of {path} differs")
    shutil.rmtree(copy)


def _peak_mb(pid: int) -> int:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return round(int(status["VmHWM"].split()[0]) * 1.024 / 1_000)
