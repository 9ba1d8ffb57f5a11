"""A failover group in the virtual world. A store in memory stands in for PostgreSQL."""

from contextlib import contextmanager
from unittest.mock import patch

from dep2p.node.queues.settings import QueueSettings
from tests.node.queues.failover.nodes import MemoryStores, SharedMemory
from tests.simulation.fleet import Fleet


class GroupFleet(Fleet):
    """A fleet in which the machines ``group`` share a store."""

    def __init__(self, world, history, group=()):
        super().__init__(world, history)
        self.group = group
        self.server = SharedMemory()
        self.copies = {}
        """The stores of the peers that were pointed at another one."""

    def settings(self, number):
        shared = '\nqueues.store = "postgresql://db.invalid/queues"\nqueues.standby = true'
        return super().settings(number) + (shared if number in self.group else "")

    @contextmanager
    def serving(self):
        def stores(_settings, peer, **_options):
            return MemoryStores(self.copies.get(peer, self.server), peer)

        with patch.object(QueueSettings, "shared_stores", stores):
            yield

    @property
    def owner(self):
        """The machine that has the store, or None."""
        return self.peers.machine_of.get(self.server.holder)

    async def kill(self, number, *, is_silent=False):
        self.server.away[self.peers[number]] = None
        await self._world.stop_node(number, kill=True, is_silent=is_silent)

    def forget(self, number):
        """Let the group forget a machine, as it does after a day."""
        self.server.nodes.pop(self.peers[number], None)

    async def start(self, number):
        self.server.away.pop(self.peers[number], None)
        await self._world.start_node(number)
