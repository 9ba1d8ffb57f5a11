"""Programs that fail, die and are restarted, on the daemons of a `Stage`."""

import trio

from dep2p.testing.virtual_time import on_machine


class Service:
    """Runs ``program(client, die)`` on a machine, and starts it again after each death, as a service manager does.

    ``pause_s`` is the time between two runs, or a function of the number of deaths.
    """

    def __init__(self, stage, machine, program, pause_s=10):
        self.deaths, self.program = 0, program
        self._stage, self._machine, self._pause_s = stage, machine, pause_s
        self._life, self._supervisor = trio.CancelScope(), trio.CancelScope()
        stage.start_soon(self._supervise)

    def kill(self):
        self._life.cancel()

    def end(self):
        """Kill it for good."""
        self._life.cancel()
        self._supervisor.cancel()

    async def _die(self):
        self.deaths += 1
        self._life.cancel()
        await trio.sleep_forever()

    async def _supervise(self):
        with self._supervisor:
            while True:
                with trio.CancelScope() as self._life, on_machine(self._machine):
                    async with self._stage.world.client(self._machine, self._life, "service.py") as client:
                        await self.program(client, self._die)
                        await trio.sleep_forever()
                await trio.sleep(self._pause_s(self.deaths) if callable(self._pause_s) else self._pause_s)


def durable(stage, machine, handler, **options):
    """Start a service with the handler of the durable name "d"."""

    async def program(client, _die):
        client.on_message("shop.>", durable="d", **options)(handler)

    return Service(stage, machine, program)


async def capture(stage, machine=0, **options):
    async with stage.program(machine, "operator") as client:
        await client.queues.of().create("events", {"capture": "shop.>", **options})
    await trio.sleep(10)


async def publish(stage, values, topic="shop.a", pause_s=0.0, machine=0):
    async with stage.program(machine, "shop") as client:
        for value in values:
            await client.publish_reliably(topic, str(value).encode())
            await trio.sleep(pause_s)


async def send(stage, values, to=1):
    """Send values to the name "orders" from the first machine, and return the receipts' ids."""
    async with stage.program(0, "shop") as client:
        return [(await client.send(stage.peers[to], "orders", b"%d" % each, reliable=True)).id for each in values]


async def texts(stage, machine):
    """Return the findings of `dep2p check`, each with its advice."""
    return [f"{each.text}. {each.todo}" for each in await stage.findings(machine)]
