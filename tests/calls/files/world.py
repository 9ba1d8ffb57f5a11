"""Ann sends files to Bob over a slow network in memory, in virtual time."""

import inspect
import random
from contextlib import asynccontextmanager

import trio

from dep2p import Identity, Node, Realm
from dep2p.client import Client
from dep2p.host.interface import CircuitUse
from dep2p.testing.memory import MemoryNetwork

MIB = 1 << 20


async def result(value):
    """A client's calls are coroutines where a node's are plain."""
    return await value if inspect.isawaitable(value) else value


class CountingNetwork(MemoryNetwork):
    carried_bytes = 0

    def post(self, sender, receiver, deliver, size_bytes=0):
        self.carried_bytes += size_bytes
        super().post(sender, receiver, deliver, size_bytes)


class World:
    """Both members are opened the same way, as a `Node` or as a `Client`. A third one, the hub, stays up."""

    def __init__(self, nursery, folder, opening):
        self.nursery, self.folder, self.inbox = nursery, folder, folder / "inbox"
        self.network = CountingNetwork(latency_s=0.01, bytes_per_s=400_000)
        self.realm = Realm.generate("team")
        self._open = Node.open if opening == "node" else Client.embedded
        self.identities = {name: Identity.generate() for name in ("hub", "ann", "bob")}
        self.ids = {name: identity.peer_id for name, identity in self.identities.items()}
        self.hosts, self.members, self._ends = {}, {}, {}
        self.arrived, self.steps = [], []
        """What Bob's program got, and the progress that Ann's saw."""

    @property
    def ann(self):
        return self.members["ann"]

    async def _run(self, name, block, task_status):
        with trio.CancelScope() as scope:
            self._ends[name] = scope, (ended := trio.Event())
            await block(task_status)
        ended.set()

    async def stop(self, name):
        scope, ended = self._ends[name]
        scope.cancel()
        await ended.wait()
        if name in self.hosts:
            self.hosts[name].kill()

    async def start(self, name):
        async def block(task_status):
            host = self.hosts[name] = self.network.host(self.identities[name])
            bootstrap = [] if name == "hub" else self.hosts["hub"].listen_addrs()
            async with self._open(self.realm, host=host, identity=host.identity, bootstrap=bootstrap) as member:
                self.members[name] = member
                task_status.started()
                await trio.sleep_forever()

        await self.nursery.start(self._run, name, block)

    async def receive(self, **options):
        """Start Bob's program, which `stop("receiving")` ends."""

        async def block(task_status):
            async with self.members["bob"].receive_files(self.inbox, free_bytes_min=0, **options) as files:
                task_status.started()
                async for file in files:
                    self.arrived.append(file)

        await self.nursery.start(self._run, "receiving", block)

    def file(self, size_bytes, name="video.mkv", folder="."):
        """Files of one name begin with the same bytes."""
        path = self.folder / folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(random.Random(name).randbytes(size_bytes + -size_bytes % 4)[:size_bytes])
        return path

    async def send(self, path, **options):
        """Return the result or the error."""
        try:
            return await self.ann.send_file(self.ids["bob"], path, progress=self.steps.append, **options)
        except Exception as error:
            return error

    async def cost_of(self, path, **options):
        """Return the bytes that the network carries for a transfer that succeeds."""
        before = self.network.carried_bytes
        await self.ann.send_file(self.ids["bob"], path, **options)
        return self.network.carried_bytes - before

    async def send_during(self, fault, *paths, after_s=3.0, **options):
        """Send the files at once, and run ``fault`` meanwhile. Return each file's result or error."""
        outcomes = {}

        async def send(path):
            outcomes[path] = await self.send(path, **options)
            self.took_s = trio.current_time() - began_s

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for path in paths:
                nursery.start_soon(send, path)
            await trio.sleep(after_s)
            await fault()
        await trio.sleep(10)  # for a file that would arrive twice
        return [outcomes[path] for path in paths]

    async def cut(self):
        """Break the connections between the two."""
        for connection in self.hosts["ann"].connections(self.ids["bob"]):
            for end in (connection, connection.twin):
                end.end("connection reset")
        await trio.lowlevel.checkpoint()

    async def outage(self, seconds):
        for other in ("bob", "hub"):
            self.network.partition(self.ids["ann"], self.ids[other])
        await self.cut()
        await trio.sleep(seconds)
        self.network.heal()

    def mark_as_relayed(self):
        """The network in memory has no relays. tests/kinds/network/test_changing_paths.py has real ones."""
        for connection in self.hosts["ann"].connections(self.ids["bob"]):
            for end in (connection, connection.twin):
                end.circuit = CircuitUse(self.ids["hub"], False)
                end.remote_addr = f"{self.hosts['hub'].addr}/p2p-circuit"

    async def open_direct_path(self):
        host = self.hosts["ann"]

        def overlook_once(_peer):  # or the dial would return the relayed connection
            del host.connections
            return []

        await trio.sleep(0.0123)  # no other task runs at this instant
        host.connections = overlook_once
        await host.dial(self.ids["bob"], self.hosts["bob"].listen_addrs())

    def assert_arrived_once(self, *paths):
        assert sorted(each.path.name for each in self.arrived) == sorted(path.name for path in paths)
        assert {each.name: each.read_bytes() for each in self.inbox.iterdir()} == {
            path.name: path.read_bytes() for path in paths
        }


@asynccontextmanager
async def opened_world(folder, opening, **options):
    async with trio.open_nursery() as nursery:
        world = World(nursery, folder, opening)
        for name in world.ids:
            await world.start(name)
        await trio.sleep(10)
        await world.ann.connect(world.hosts["bob"].addr)
        await world.receive(**options)
        yield world
        await world.stop("receiving")
        nursery.cancel_scope.cancel()
