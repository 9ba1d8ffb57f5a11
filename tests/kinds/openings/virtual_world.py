"""A program on one of the four openings, and another member, on a network in memory and in virtual time."""

from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import trio

from dep2p import Identity, Node, Realm
from dep2p.client import Client
from dep2p.client.reconnection.outages import reconnect_bounds
from dep2p.client.transport import Transport
from dep2p.embedded.links import TaskLink
from dep2p.embedded.node_task import NodeTask
from dep2p.sync.client import BlockingClient
from dep2p.testing import MemoryNetwork
from tests.kinds.openings.lockstep import LinkToTrio, Lockstep
from tests.kinds.openings.program import Program, in_own_thread


class VirtualDaemon:
    """A node behind its control API, which outlives its clients and can be started again."""

    def __init__(self, realm, network, nursery):
        self._realm, self._network, self._nursery = realm, network, nursery
        self._identity, self._pipes, self._task = Identity.generate(), [], None
        self.is_reachable = True

    async def start(self, *bootstrap):
        self._host = self._network.host(self._identity)
        options = {"host": self._host, "identity": self._identity, "bootstrap": bootstrap, "outbox": "memory"}
        self._task = NodeTask(self._realm, options, lambda: None)
        self._nursery.start_soon(self._task.run)
        await self._task.started.wait()

    @property
    def control(self):
        return self._task._serving[0].control

    def connect(self, pipe):
        if not self.is_reachable:
            raise ConnectionError("the test has cut the control connection")
        self._task.connect(pipe)
        self._pipes.append(pipe)

    def cut_links(self):
        while self._pipes:
            self._pipes.pop().close()

    async def kill(self):
        self.is_reachable = False
        self.cut_links()
        self._host.kill()
        self._task.stop()
        await self._task.ended.wait()
        self.is_reachable = True

    async def stop(self):
        self.control.lifecycle.stop_requested.set()
        await self._task.ended.wait()
        self._host.kill()  # as the end of its process would

    def client(self, make_link=None, **options):
        make_link = make_link or (lambda _opening, timeout_s: TaskLink(self.connect, timeout_s))
        return Client.over(Transport(None, "virtual:0", None, None, reconnect_bounds(**options), make_link))

    @asynccontextmanager
    async def blocking_client(self):
        token, client = trio.lowlevel.current_trio_token(), object.__new__(BlockingClient)
        client._set_up(lambda: self.client(lambda _, timeout_s: LinkToTrio(self.connect, token, timeout_s)), None)
        async with Lockstep().installed():
            await in_own_thread(client._resolve)
            try:
                yield client
            finally:
                await in_own_thread(client.close)


@dataclass
class VirtualWorld:
    program: Program
    me: str
    peer: Node
    realm: Realm
    network: MemoryNetwork
    daemon: VirtualDaemon
    """It runs only for the openings ``daemon`` and ``blocking``."""
    nursery: trio.Nursery

    @asynccontextmanager
    async def member(self, identity=None):
        """Open a further node."""
        host = self.network.host(identity)
        async with Node.open(
            self.realm, host=host, identity=host.identity, bootstrap=self.peer.listen_addrs(), outbox="memory"
        ) as node:
            await self.program.connect(node.listen_addrs()[0])
            yield node


@asynccontextmanager
async def virtual_world(opening):
    realm, network = Realm.generate("team"), MemoryNetwork()

    def member(kind):
        host = network.host()
        return kind(realm, host=host, identity=host.identity, outbox="memory")

    async with trio.open_nursery() as nursery:
        async with AsyncExitStack() as stack:
            peer, daemon = await stack.enter_async_context(member(Node.open)), VirtualDaemon(realm, network, nursery)
            if opening in ("node", "embedded"):
                block = member(Node.open if opening == "node" else Client.embedded)
            else:
                await daemon.start()
                block = daemon.client() if opening == "daemon" else daemon.blocking_client()
            program = Program(await stack.enter_async_context(block), opening == "blocking")
            await program.connect(peer.listen_addrs()[0])
            yield VirtualWorld(program, await program.peer_id(), peer, realm, network, daemon, nursery)
        nursery.cancel_scope.cancel()
