"""Plays a script of ordinary programs on whole daemons in virtual time."""

import contextlib

import trio

from dep2p.testing.virtual_time import on_machine
from tests.simulation.history import History
from tests.simulation.operator import Operator
from tests.simulation.plan import Plan
from tests.simulation.virtual import run_in_world


class Stage:
    def __init__(self, world, peers, nursery):
        self.world, self.peers, self.start_soon = world, peers, nursery.start_soon

    @contextlib.asynccontextmanager
    async def program(self, machine, name):
        """Yield the client of a new process."""
        with on_machine(machine):
            async with self.world.client(machine, None, f"{name}.py") as client:
                yield client

    async def findings(self, machine):
        async with self.program(machine, "check") as client:
            return list((await client.admin.monitor()).attention)


def play(script, machines=2, **plan):
    """Await ``script(stage)`` in a new realm of equal members."""
    history = History(Plan(0, machines=machines, hubs=machines, **plan), None)

    async def main(world):
        operator = Operator(world, history)
        async with trio.open_nursery() as nursery:
            await operator._found_realm()
            await script(Stage(world, operator._fleet.peers, nursery))
            nursery.cancel_scope.cancel()

    run_in_world(main, history)
