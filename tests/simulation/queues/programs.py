"""Runs the programs of a story on their machines."""

import trio

from dep2p import Dep2pError
from dep2p.base.concurrency.exception_groups import leaves
from dep2p.testing.virtual_time import on_machine
from tests.simulation.effects import refuse_wrong_argument
from tests.simulation.programs import REALM

QUEUE, CHANNEL = "q", "c"


class Supervisor:
    def __init__(self, world, fleet, history):
        self._world, self._peers, self._history = world, fleet.peers, history
        self._group = fleet.group

    async def run(self, machine, program, life=None):
        """Await ``program(queues)``, and start it again a second after each error. ``life``: see `VirtualWorld`."""
        while True:
            try:
                with on_machine(machine):
                    async with self._world.client(machine, life) as client:
                        await program(client.queues.at(self._peers[0], realm=REALM))
                break
            except* (Dep2pError, OSError) as errors:
                for error in leaves(errors):
                    refuse_wrong_argument(error)
                self._history.note(program.__name__, "exits:", repr(leaves(errors)[0]))
            await trio.sleep(1)

    async def operate(self, call):
        """Make an operator's call, and note where the partitions are afterwards."""

        async def operator(queues):
            await call(queues)
            for each in (await queues.route(QUEUE)).partitions:
                machine = self._peers.machine_of.get(each.node, 0)
                self._history.brokers[each.partition].update(self._group if machine in self._group else [machine])

        await self.run(0, operator)
