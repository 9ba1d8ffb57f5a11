"""One member's machine: a data directory, and a whole node while it is on."""

import shutil
from pathlib import Path
from typing import Final

import trio

from dep2p.calls.credentials import Realm
from dep2p.config.loader import Config, NodeConfig
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor.service import NodeMonitor
from dep2p.daemon.realm_files import RealmFiles
from dep2p.identity import Identity
from dep2p.node.node import Node
from dep2p.testing.virtual_time import on_machine
from tests.simulation.hosts import MachineHost, OfficeNetwork

Disk = dict[Path, bytes]
"""The files of a data directory."""
_IGNORED_FINDINGS: Final = ("disk", "loop_blocked", "drops", "delays", "refusals")
"""They are about the real machine, or count from the node's start here. They must not hide a green `check`."""


class Machine:
    """Starts and stops a node as the daemon does, with the realms of its data directory."""

    def __init__(self, number: int, root: Path, network: OfficeNetwork, nursery: trio.Nursery) -> None:
        self.number = number
        self.identity = Identity(bytes([number + 1]) * 32)
        self.moves = 0
        self._config = Config(node=NodeConfig(data_dir=root / str(number)))
        self._network = network
        self._nursery = nursery
        self._running: tuple[Node, MachineHost] | None = None
        self._scope = trio.CancelScope()
        self._stop = self._ended = trio.Event()

    @property
    def is_on(self) -> bool:
        """Whether its node runs or is suspended."""
        return self._running is not None

    @property
    def node(self) -> Node:
        """Its node, while it is on."""
        assert self._running is not None
        return self._running[0]

    @property
    def _place(self) -> str:
        return f"/ip4/10.0.{self.moves}.{self.number + 1}/tcp/4001"

    async def start(self) -> None:
        """Start the node."""
        self._scope, self._stop, self._ended = trio.CancelScope(), trio.Event(), trio.Event()
        with on_machine(self.number):
            await self._nursery.start(self._run)

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        directory = self._config.data_dir
        realms, problems = RealmFiles(self._config.realms_dir).load_all()
        assert not problems, problems
        host = MachineHost(self._network, self.identity, self.number, self._place, directory)
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(host.run)
                async with Node.open(realms=realms, data_dir=directory, identity=self.identity, host=host) as node:
                    self._running = node, host
                    task_status.started()
                    await self._stop.wait()
                nursery.cancel_scope.cancel()
            host.kill()
            await host.peer_store.save()
        self._running = None
        self._ended.set()

    async def join(self, realm: Realm, addrs: tuple[str, ...] = ()) -> None:
        """Join a realm, now and at every start."""
        with on_machine(self.number):
            await RealmFiles(self._config.realms_dir).add(realm)
            await self.node.join_realm(realm, addrs)

    async def shut_down(self) -> None:
        """Stop the node in order."""
        self._stop.set()
        await self._ended.wait()

    async def cut_power(self) -> None:
        """Stop the node without a word to its peers, and keep its files as they are at this moment."""
        assert self._running is not None
        disk, host = self.read_disk(), self._running[1]
        host.fall_silent()
        host.vanish()
        self._scope.cancel()
        await self._ended.wait()
        self.write_disk(disk)

    def change_network(self) -> None:
        """Let the running node find that it has slept or moved."""
        assert self._running is not None
        self._running[1].change_network(self._place)

    def read_disk(self) -> Disk:
        """Copy the data directory."""
        directory = self._config.data_dir
        return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}

    def write_disk(self, disk: Disk) -> None:
        """Replace the data directory."""
        directory = self._config.data_dir
        shutil.rmtree(directory, ignore_errors=True)
        for name, content in disk.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            (directory / name).touch(mode=0o600)
            (directory / name).write_bytes(content)

    def admits(self, other: "Machine") -> bool:
        """Whether this node has a verified connection to the other."""
        return self.node.membership().verified_connection(other.identity.peer_id) is not None

    def meets(self, other: "Machine") -> bool:
        """Whether both nodes admit each other, or hear from their hubs that the other is up."""
        return self.reaches(other) and other.reaches(self)

    def reaches(self, other: "Machine") -> bool:
        """Whether this node admits the other, or would if it dialed it as its hubs advise."""
        membership, peer = self.node.membership(), other.identity.peer_id
        is_reported = membership.topology.is_reachable(peer) and membership.role_of(peer) is not None
        return self.admits(other) or is_reported

    def is_attached_to(self, hub: "Machine") -> bool:
        """Whether the other node is this one's first hub, and knows it."""
        is_chosen = hub.identity.peer_id in self.node.membership().topology.hubs()[:1]
        return is_chosen and hub.node.membership().topology.is_attached(self.identity.peer_id)

    async def check(self) -> list[str]:
        """Return the findings of `dep2p check`."""
        with on_machine(self.number):
            async with open_control(self.node, self._config) as control:
                view = await NodeMonitor(control).view(MonitorQuery())
        return [f"{each.kind}: {each.text}" for each in view.attention if each.kind not in _IGNORED_FINDINGS]
