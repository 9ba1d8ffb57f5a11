"""The driver in virtual time: whole nodes with their control API and their files, on the network in memory."""

import contextlib
import itertools
import shutil
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random

import trio

from bench.harness.processes import WorkerError
from bench.harness.virtual_time import run_in_folder
from bench.history.checker import Event, History
from bench.history.program import LEASE_S, Program
from bench.history.scenario import Scenario
from dep2p import Dep2pError, Identity, PeerId
from dep2p.client import Client
from dep2p.client.reconnection.outages import DaemonWatch, reconnect_bounds
from dep2p.client.transport import Transport
from dep2p.control.losses import DataLosses
from dep2p.daemon.backup.verify import verify_files
from dep2p.embedded.links import TaskLink
from dep2p.embedded.node_task import NodeTask
from dep2p.embedded.pipe import Pipe
from dep2p.testing import MemoryHost, MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks, machine, on_machine


class _Network(MemoryNetwork):
    def __init__(self) -> None:
        super().__init__()
        self._machines: dict[PeerId, int] = {}

    def boot(self, node: int, identity: Identity) -> MemoryHost:
        """Make a host at the address that this node always has."""
        self._machines[identity.peer_id] = node
        host = self._hosts[identity.peer_id] = MemoryHost(self, identity, 4_000 + node)
        return host

    def split(self, groups: Sequence[Sequence[int]]) -> None:
        """Partition groups of nodes from each other."""
        group_of = {node: at for at, group in enumerate(groups) for node in group}
        for (peer, node), (other_peer, other) in itertools.combinations(self._machines.items(), 2):
            if group_of[node] != group_of[other]:
                self.partition(peer, other_peer)

    def post(self, sender: PeerId, receiver: PeerId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        def at_receiver() -> None:
            machine.set(self._machines[receiver])
            deliver()

        super().post(sender, receiver, at_receiver, size_bytes)


class _Process:
    """A node or a program, as the links of the control API see it."""

    def __init__(self) -> None:
        self.is_alive = True
        self.pipes: list[Pipe] = []
        self.scope = trio.CancelScope()
        self.ended = trio.Event()

    def cut(self) -> None:
        """End its links at once, so that nothing that it does while it is cancelled has an effect."""
        self.is_alive = False
        for pipe in self.pipes:
            pipe.close()


class VirtualDriver:
    """A `Driver` in one thread. A kill keeps the files as they are at that moment."""

    def __init__(self, root: Path, nursery: trio.Nursery, offsets_s: dict[int | None, float]) -> None:
        self.root = root
        self.events: list[Event] = []
        self._nursery = nursery
        self._offsets_s = offsets_s
        self._network = _Network()
        self._nodes: dict[int, tuple[NodeTask, MemoryHost, _Process]] = {}
        self._programs: dict[int, _Process] = {}
        self._stopped: set[int] = set()
        """Only the files of a node that was once stopped can be damaged. Checking them takes a third of a run."""

    async def start_node(self, node: int) -> str:
        directory = self.root / str(node)
        try:
            identity = Identity.load(directory / "node.key")
        except Dep2pError as error:
            return str(error)
        host = self._network.boot(node, identity)
        task = NodeTask(None, {"data_dir": directory, "identity": identity, "host": host}, lambda: None)

        async def run() -> None:
            machine.set(node)
            await task.run()

        self._nursery.start_soon(run)
        await task.started.wait()
        if task.error is None:
            self._nodes[node] = task, host, _Process()
            return ""
        host.kill()
        if not isinstance(task.error, Dep2pError):
            raise task.error
        return str(task.error)

    async def stop_node(self, node: int, *, kill: bool) -> None:
        task, host, process = self._nodes[node]
        directory, frozen = self.root / str(node), self.root / "frozen"
        if task.error is not None:
            raise task.error
        if kill:
            shutil.copytree(directory, frozen)
            host.kill()
            process.cut()
        else:
            task.drain()
            await task.drained.wait()
        task.stop()
        await task.ended.wait()
        del self._nodes[node]
        self._stopped.add(node)
        if kill:
            shutil.rmtree(directory)
            frozen.rename(directory)
        else:
            host.kill()

    async def start_program(self, node: int, peers: list[str]) -> None:
        process = self._programs[node] = _Process()

        def note(event: Event) -> None:
            if process.is_alive:
                self.events.append(event)

        async def run() -> None:
            machine.set(node)
            with process.scope:
                async with Client.over(self._transport(node, process)) as client:
                    await Program(client, self.root, node, peers, note).run()
            process.ended.set()

        self._nursery.start_soon(run)
        await trio.lowlevel.checkpoint()

    async def kill_program(self, node: int) -> None:
        process = self._programs.pop(node)
        process.cut()
        process.scope.cancel()
        await process.ended.wait()

    def partition(self, *groups: Sequence[int]) -> None:
        self._network.split(groups)

    def heal(self) -> None:
        self._network.heal()

    def set_clock(self, node: int, offset_s: float) -> None:
        self._offsets_s[node] = offset_s

    async def back_up(self, node: int, folder: Path) -> bool:
        shutil.copytree(self.root / str(node), folder)
        return node not in self._stopped or all(each.state != "damaged" for each in verify_files(folder))

    async def restore(self, node: int, folder: Path) -> None:
        shutil.rmtree(self.root / str(node))
        shutil.copytree(folder, self.root / str(node))

    async def acknowledge_losses(self, node: int) -> None:
        async with Client.over(transport := self._transport(node, _Process())):
            await transport.ask("DELETE", "/v1/losses", DataLosses)

    def client(self, node: int) -> contextlib.AbstractAsyncContextManager[Client]:
        return Client.over(self._transport(node, _Process()))

    def _transport(self, node: int, process: _Process) -> Transport:
        def connect(pipe: Pipe) -> None:
            if not (process.is_alive and node in self._nodes and self._nodes[node][2].is_alive):
                raise ConnectionRefusedError("the node does not run")
            task, _host, server = self._nodes[node]
            with on_machine(node):
                task.connect(pipe)
            process.pipes.append(pipe)
            server.pipes.append(pipe)

        bounds = reconnect_bounds()
        transport = Transport(None, "embedded:0", None, None, bounds, lambda _, timeout_s: TaskLink(connect, timeout_s))
        transport.watch = DaemonWatch(f"node {node}", bounds)
        return transport


async def start_with_key(driver: VirtualDriver, node: int, rng: Random) -> None:
    """Start a node. A new one gets a key that follows from the seed. Raises WorkerError."""
    if not (directory := driver.root / str(node)).exists():
        directory.mkdir(mode=0o700)
        Identity(rng.randbytes(32)).save(directory / "node.key")
    if refusal := await driver.start_node(node):
        raise WorkerError(f"node {node} does not start: {refusal}")


def simulate[T](seed: int, body: Callable[[VirtualDriver], Awaitable[T]]) -> T:
    """Run ``body`` in virtual time. No other thread may use trio or the clocks meanwhile."""
    clocks = VirtualClocks()

    async def run(root: Path) -> T:
        results: list[T] = []
        async with trio.open_nursery() as nursery:
            results.append(await body(VirtualDriver(root, nursery, clocks.offsets_s)))
            nursery.cancel_scope.cancel()
        return results[0]

    return run_in_folder(run, seed, clocks)


def run_seed(seed: int, faults: int, *, lease_s: float = LEASE_S) -> History:
    """Return the history of one seed."""

    async def run(driver: VirtualDriver) -> History:
        scenario = Scenario(driver, seed, lease_s=lease_s)
        try:
            await scenario.run(faults=faults)
        except Exception as error:
            error.add_note(f"the faults: {[fault.text for fault in scenario.history.faults]}")
            raise
        return scenario.history

    return simulate(seed, run)
