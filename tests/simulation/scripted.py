"""Plays a script of ordinary programs on whole daemons in virtual time."""

import contextlib

import trio

from dep2p.testing.virtual_time import on_machine
from tests.simulation.history import History
from tests.simulation.operator import Operator
from tests.simulation.plan import Plan
from tests.simulation.virtual import run_in_world

DAY_S = 86_400


class Stage:
    def __init__(self, world, peers, nursery):
        self.world, self.peers, self.start_soon = world, peers, nursery.start_soon

    @contextlib.asynccontextmanager
    async def program(self, machine, name):
        """Yield the client of a new process."""
        with on_machine(machine):
            async with self.world.client(machine, None, f"{name}.py") as client:
                yield client

    async def start(self, *machines):
        for machine in machines:
            await self.world.start_node(machine)

    async def stop(self, *machines):
        for machine in machines:
            await self.world.stop_node(machine, kill=False)

    async def pass_days(self, days, step_days=1.0):
        """Let days pass in leaps, after each of which the timers that are due fire."""
        leaps = max(1, round(days / step_days))
        await trio.sleep(40)
        for _ in range(leaps):
            await self.world.skip(days * DAY_S / leaps, 1)
            await trio.sleep(6)
        await trio.sleep(60)

    async def findings(self, machine):
        async with self.program(machine, "check") as client:
            return list((await client.admin.monitor()).attention)


def play(script, machines=2, uptimes_s=(), **plan):
    """Await ``script(stage)`` in a new realm, by default of equal members."""
    history = History(Plan(0, machines=machines, **{"hubs": machines} | plan), None)

    async def main(world):
        for number, uptime_s in enumerate(uptimes_s):
            world.set_uptime(number, uptime_s)
        operator = Operator(world, history)
        async with trio.open_nursery() as nursery:
            await operator._found_realm()
            await script(Stage(world, operator._fleet.peers, nursery))
            nursery.cancel_scope.cancel()

    run_in_world(main, history)
