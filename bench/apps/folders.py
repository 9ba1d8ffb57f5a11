"""folders: `dep2p stream send` beside `rsync --fsync` over a real sshd, on loopback.

Both sides encrypt, have their connection open already, and are timed as commands, from start to exit. The CPU time is
that of all processes of a side, and the bytes are all that loopback carries meanwhile. Only dep2p syncs directories.
``folders/single/cpu`` sets a small file that a program sends by itself beside a stream that makes the same three
exchanges, and stores nothing.
"""

import filecmp
import getpass
import os
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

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
_BACKUP_BYTES: Final = 300_000_000
_CHANGED_PAGES: Final = 20
_PAGE_BYTES: Final = 4_096
_SSHD: Final = "/usr/sbin/sshd"
_FILES_PER_DIRECTORY: Final = 100
_SINGLE_FILES: Final = 200
_EXCHANGES: Final = 3


class _Cost(NamedTuple):
    seconds: float
    cpu_s: float
    megabytes: float


_MEASURES: Final = (("", "seconds"), ("/cpu", "seconds"), ("/bytes", "MB"))
"""The end of the name, and the unit, for each field of a cost."""


class _Side:
    """A command that sends ``source`` to ``inbox``, when the folder is put before its last ``trailing`` words."""

    def __init__(self, words: Sequence[str], trailing: Sequence[str], inbox: Path) -> None:
        self._words, self._trailing, self._inbox = words, trailing, inbox

    async def _send(self, source: Path) -> _Cost:
        began_bytes, began_cpu_s, began_s = _loopback_bytes(), family_cpu_s(), time.perf_counter()
        await trio.run_process([*self._words, str(source), *self._trailing], stdout=subprocess.DEVNULL)
        return _Cost(
            time.perf_counter() - began_s, family_cpu_s() - began_cpu_s, (_loopback_bytes() - began_bytes) / 1e6
        )

    async def measure_folder(self, source: Path) -> list[_Cost]:
        """Send a folder twice."""
        costs: list[_Cost] = []
        for _ in range(2):
            os.sync()
            costs.append(await self._send(source))
        _check_and_delete(source, self._inbox / source.name)
        return costs

    async def measure_backup(self, source: Path) -> list[_Cost]:
        """Send a file, and then again: unchanged, with changed pages, and with an insertion."""
        costs: list[_Cost] = []
        await self._send(source)
        for change in (None, _change_pages, _insert):
            if change is not None:
                earlier_ns = (await trio.Path(source).stat()).st_mtime_ns
                change(source)
                os.utime(source, ns=(0, earlier_ns + 2 * 10**9))  # rsync compares whole seconds
            os.sync()
            costs.append(await self._send(source))
            _check(source, self._inbox / source.name)
        (self._inbox / source.name).unlink()
        return costs


async def folders(run: Run) -> list[Result]:
    """Measure both sides."""
    for program in ("rsync", "ssh", _SSHD):
        if shutil.which(program) is None:
            raise WorkerError(str(servers.missing(program)))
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
            source = written_folder(root / name, count, size_bytes)
            rounds = await alternate(run, [partial(side.measure_folder, source) for side in (ours, theirs)])
            shutil.rmtree(source)
            first = _results(name, rounds, 0, {"/cpu": 0.67} if name == "large" else {"": 0.5, "/cpu": 0.5})
            results += [replace(first[0], counts={"receiver_peak_mb": _peak_mb(receiver)}), *first[1:]]
            results += [] if name == "large" else _results(f"{name}/unchanged", rounds, 1, {})
        (backup := root / "backup.db").write_bytes(os.urandom(2_000_000 if run.effort is TINY else _BACKUP_BYTES))
        rounds = await alternate(run, [partial(side.measure_backup, backup) for side in (ours, theirs)])
        for step, name in enumerate(("unchanged", "pages", "insertion")):
            results += _results(f"backup/{name}", rounds, step, {})
    return results


def _results(name: str, rounds: list[list[list[_Cost]]], step: int, targets: dict[str, float]) -> list[Result]:
    results: list[Result] = []
    for field, (suffix, unit) in enumerate(_MEASURES):
        mine, other = ([Sample(costs[step][field]) for costs in side] for side in rounds)
        results.append(Result(f"folders/{name}{suffix}", unit, "rsync", mine, other, target=targets.get(suffix)))
    return results


def _change_pages(path: Path) -> None:
    pages = random.sample(range(path.stat().st_size // _PAGE_BYTES), _CHANGED_PAGES)
    with path.open("r+b") as file:
        for page in pages:
            file.seek(page * _PAGE_BYTES)
            file.write(os.urandom(_PAGE_BYTES))


def _insert(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(offset := path.stat().st_size // 3)
        rest = file.read()
        file.seek(offset)
        file.writelines([os.urandom(100), rest])


def _loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


async def _connected_daemons(stack: AsyncExitStack) -> tuple[str, str, str]:
    """Return the data directories of the sender and the receiver, and the receiver's id."""
    realm = Realm.generate("bench")
    desk, worker = [(await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS)))[1] for _ in range(2)]
    async with Client.open(data_dir=desk) as sender, Client.open(data_dir=worker) as receiver:
        await sender.connect((await receiver.listen_addrs())[0])
        return desk, worker, await receiver.peer_id()


async def _single_files(run: Run, root: Path, desk: str, worker: str) -> Result:
    files = list(written_folder(root / "single", 5 if run.effort is TINY else _SINGLE_FILES, 2_000).rglob("*.png"))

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
    command = [*dep2p, worker, "stream", "receive", "--force", str(root / "ours")]
    process = await trio.lowlevel.open_process(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    stack.push_async_callback(_end, process)
    assert process.stderr is not None
    await process.stderr.receive_some()  # it says that it waits
    return _Side([*dep2p, desk, "stream", "send", peer], [], root / "ours"), process.pid


async def _started_rsync(stack: AsyncExitStack, root: Path) -> _Side:
    (inbox := root / "theirs").mkdir()
    ssh, host = await started_ssh(stack, root, "127.0.0.1")
    return _Side(["rsync", "--recursive", "--times", "--fsync", "--rsh", shlex.join(ssh)], [f"{host}:{inbox}/"], inbox)


async def started_ssh(
    stack: AsyncExitStack, root: Path, address: str, *, server: Sequence[str] = (), client: Sequence[str] = ()
) -> tuple[list[str], str]:
    """Start an sshd that admits only a key made here, and one connection that each rsync shares. Return the command
    and the host that use it. ``server`` and ``client`` are the words that run a command on each machine."""
    keys, port = root / "ssh", servers.free_port()
    keys.mkdir()
    for name in ("host", "user"):
        await trio.run_process(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / name])
    (keys / "known").write_text(f"[{address}]:{port} {(keys / 'host.pub').read_text()}")
    (keys / "sshd").write_text(
        f"ListenAddress {address}:{port}\nHostKey {keys}/host\nAuthorizedKeysFile {keys}/user.pub\nStrictModes no\n"
        "UsePAM no\nPidFile none\nAuthenticationMethods publickey\nDisableForwarding yes\nLogLevel ERROR\n"
        f"SetEnv HOME={keys}\n"  # or rsync would pay for the user's .bashrc
    )
    if os.geteuid() == 0:
        await trio.Path("/run/sshd").mkdir(exist_ok=True)  # root's sshd needs it, and only its service creates it
    sshd = await trio.lowlevel.open_process([*server, _SSHD, "-D", "-e", "-f", keys / "sshd"], stdin=subprocess.DEVNULL)
    stack.push_async_callback(_end, sshd)
    ssh = ["ssh", "-F", "none", "-p", str(port), "-i", f"{keys}/user", "-S", f"{keys}/shared"]
    ssh += ["-oIdentitiesOnly=yes", "-oBatchMode=yes", f"-oUserKnownHostsFile={keys}/known"]
    host = f"{getpass.getuser()}@{address}"
    connecting = [*client, *ssh, "-M", "-N", "-oConnectionAttempts=30", host]
    shared = await trio.lowlevel.open_process(connecting, stdin=subprocess.DEVNULL)
    stack.push_async_callback(_end, shared)
    while not await trio.Path(keys / "shared").exists():
        if sshd.poll() is not None or shared.poll() is not None:
            raise WorkerError("sshd or ssh has ended at its start")
        await trio.sleep(0.1)
    return ssh, host


async def _end(process: trio.Process) -> None:
    process.kill()
    with trio.CancelScope(shield=True):
        await process.wait()


def written_folder(folder: Path, count: int, size_bytes: int) -> Path:
    """Fill a folder with random files."""
    for number in range(count):
        path = folder / f"plate{number // _FILES_PER_DIRECTORY}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size_bytes))
    return folder


def _check(path: Path, copy: Path) -> None:
    filecmp.clear_cache()
    if not filecmp.cmp(path, copy, shallow=False):
        raise WorkerError(f"the copy of {path} differs")


def _check_and_delete(source: Path, copy: Path) -> None:
    for path in source.rglob("*.png"):
        _check(path, copy / path.relative_to(source))
    shutil.rmtree(copy)


def _peak_mb(pid: int) -> int:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return round(int(status["VmHWM"].split()[0]) * 1.024 / 1_000)
