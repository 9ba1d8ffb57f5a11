"""shared-folder: ten followers get a folder from a sharer with a slow uplink, beside rsync over ssh to each.

The sharer has a network namespace of its own, whose uplink the kernel limits. The followers are daemons with a
command each, and reach each other without a limit. The time runs from the start of the command until all have it.
"""

import filecmp
import shlex
import subprocess
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final

import trio

from bench.apps.folders import started_ssh, written_folder
from bench.harness.compare import TINY, Run
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.network.daemons import LabDaemon, wait_for
from bench.network.lab import Host, Lab, why_not

_FOLLOWERS: Final = 10
_FILES: Final = 100
_FILE_BYTES: Final = 30_000
_UPLINK: Final = "4mbit"
_OFFICE, _SHOPS = "10.77.0.1", "10.77.0.2"
_WAIT_S: Final = 300.0


def _machines(lab: Lab) -> tuple[Host, Host]:
    office, shops = lab.machine("office"), lab.machine("shops")
    office.run(*f"ip link add wan type veth peer name wan netns {shops.namespace}".split())
    for machine, address in ((office, _OFFICE), (shops, _SHOPS)):
        machine.run("ip", "addr", "add", f"{address}/24", "dev", "wan")
        machine.run("ip", "link", "set", "wan", "up")
    office.run(*f"tc qdisc add dev wan root tbf rate {_UPLINK} burst 16k latency 100ms".split())
    return office, shops


def _check(source: Path, copies: list[Path]) -> None:
    paths = [str(each.relative_to(source)) for each in source.rglob("*.png")]
    if any(filecmp.cmpfiles(source, each, paths, shallow=False)[0] != paths for each in copies):
        raise WorkerError("a copy differs")


def _ours(root: Path, source: Path, office: Host, shops: Host, count: int) -> float:
    with ExitStack() as stack:
        daemons = [LabDaemon(shops if number else office, root / f"node{number}") for number in range(count + 1)]
        for number, each in enumerate(daemons):
            stack.callback(each.close)
            address = f"/ip4/{_SHOPS if number else _OFFICE}/tcp/{4_001 + number}"
            each.start("--set", "node.port_mapping=off", "--set", "node.mdns=false", listen=[address])
        for each in daemons:
            each.wait_started()
        sharer, *followers = daemons
        sharer.run("realm", "new", "bench")
        invite = sharer.run("realm", "invite", "--uses", str(count)).stdout
        for number, each in enumerate(followers):
            each.run("realm", "join", "-", stdin=invite)
            each.background("folder", "follow", "app", str(root / f"ours{number}"))
        status = "folder", "status", "app"
        wait_for("the followers", lambda: sharer.run(*status, is_checked=False).stdout.count("\n") == count + 1)
        copies, began_s = [root / f"ours{number}/current" for number in range(count)], time.perf_counter()
        sharer.background("folder", "share", "app", str(source))
        while not all(each.exists() for each in copies):
            if time.perf_counter() - began_s > _WAIT_S:
                raise WorkerError(f"not all followers have the folder: {sharer.log()}")
            time.sleep(0.05)
        seconds = time.perf_counter() - began_s
    _check(source, copies)
    return seconds


async def shared_folder(run: Run) -> list[Result]:
    """Measure each side once, since the link decides the time. Raises WorkerError."""
    if reason := why_not():
        raise WorkerError(reason)
    count, files = (2, 2) if run.effort is TINY else (_FOLLOWERS, _FILES)
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-shared-")))
        office, shops = _machines(stack.enter_context(Lab()))
        source = written_folder(root / "dist", files, _FILE_BYTES)
        ours_s = await trio.to_thread.run_sync(_ours, root, source, office, shops, count)
        ssh, host = await started_ssh(stack, root, _SHOPS, server=shops.command(), client=office.command())
        copies, began_s = [root / f"theirs{number}" for number in range(count)], time.perf_counter()

        async def send(copy: Path) -> None:
            words = ["rsync", "--recursive", "--times", "--fsync", "--rsh", shlex.join(ssh), f"{source}/"]
            await trio.run_process([*words, f"{host}:{copy}/"], stdin=subprocess.DEVNULL)

        async with trio.open_nursery() as nursery:
            for copy in copies:
                nursery.start_soon(send, copy)
        theirs_s = time.perf_counter() - began_s
        _check(source, copies)
    return [Result("shared-folder", "seconds", "rsync", [Sample(ours_s)], [Sample(theirs_s)], target=4.0)]
