"""The machines of a plan as real daemons on loopback."""

import contextlib
import os
import signal

import trio

from bench.harness.servers import free_port
from bench.history.daemons import DaemonDriver
from tests.simulation.history import History
from tests.simulation.operator import Operator
from tests.simulation.plan import plan_of


def real_plan_of(seed):
    """Draw a plan with only the faults that need neither root nor virtual time."""
    return plan_of(seed, ("stop", "kill", "snapshot", "freeze", "crash", "stuck", "clock", "removal"), ("equals",))


async def run_on_daemons(plan, root, echo=None):
    """Run a plan in real time, and return its history. The daemons' logs are in ``root``."""
    history = History(plan, echo)
    async with trio.open_nursery() as nursery, contextlib.aclosing(RealWorld(root, nursery, plan.machines)) as world:
        await Operator(world, history).run()
    return history


class RealWorld(DaemonDriver):
    settling_s = 3.0
    is_virtual = False

    def __init__(self, root, nursery, machines):
        super().__init__(root, nursery, machines)
        self._mqtt_ports = [free_port() for _ in range(machines)]

    def mqtt_port(self, number):
        return self._mqtt_ports[number]

    async def start_node(self, number):
        refusal = await super().start_node(number)
        assert not refusal, refusal

    @contextlib.contextmanager
    def frozen(self, number):
        os.kill(self.pid_of(number), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid_of(number), signal.SIGCONT)

    def client(self, number, life=None):
        return super().client(number)

    async def mqtt_stream(self, number):
        return await trio.open_tcp_stream("127.0.0.1", self.mqtt_port(number))
