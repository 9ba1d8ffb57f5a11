"""The machines of a plan as real daemons: on loopback, or in network namespaces if the plan has partitions."""

import contextlib
import os
import signal
import socket

import trio

from bench.harness.servers import free_port
from bench.history.daemons import DaemonDriver
from bench.network.lab import Lab, run_in, why_not
from tests.simulation.history import History
from tests.simulation.operator import Operator
from tests.simulation.plan import plan_of


def real_plan_of(seed):
    """Draw a plan with only the faults that need no virtual time. Partitions need root."""
    faults = ["stop", "kill", "snapshot", "freeze", "crash", "stuck", "clock", "removal"]
    if not why_not():
        faults.append("partition")
    return plan_of(seed, faults, ("equals",))


async def run_on_daemons(plan, root, echo=None):
    """Run a plan in real time, and return its history. The daemons' logs are in ``root``."""
    history = History(plan, echo)
    with Lab() if "partition" in plan.features else contextlib.nullcontext() as lab:
        network = LabNetwork(lab, plan.machines) if lab else None
        async with (
            trio.open_nursery() as nursery,
            contextlib.aclosing(RealWorld(root, nursery, plan.machines, network)) as world,
        ):
            await Operator(world, history).run()
    return history


def _address(number):
    return f"192.0.2.{number + 1}"


class LabNetwork:
    """Machines on one switch."""

    def __init__(self, lab, machines):
        self._lab, switch = lab, lab.switch("lan")
        self.hosts = [lab.host(f"n{number}", [f"{_address(number)}/24"], switch) for number in range(machines)]
        self._sides = []

    @contextlib.contextmanager
    def cut(self, side, *, is_one_way=False):
        assert not is_one_way
        self._sides.append(hosts := [self.hosts[each] for each in side])
        self._apply()
        yield
        self._sides.remove(hosts)
        self._apply()

    def _apply(self):
        self._lab.heal()
        if self._sides:
            rest = [each for each in self.hosts if not any(each in side for side in self._sides)]
            self._lab.partition(*filter(None, [*self._sides, rest]))


class RealWorld(DaemonDriver):
    settling_s = 3.0
    is_virtual = False

    def __init__(self, root, nursery, machines, network=None):
        super().__init__(root, nursery, machines)
        self._mqtt_ports = [free_port() for _ in range(machines)]
        self.network = network

    def place(self, node):
        if self.network is None:
            return super().place(node)
        return self.network.hosts[node].command(), f"/ip4/{_address(node)}/tcp/4001"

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

    def client(self, number, life=None, script=None):
        return super().client(number)

    async def mqtt_stream(self, number):
        address = "127.0.0.1", self.mqtt_port(number)
        if self.network is None:
            return await trio.open_tcp_stream(*address)
        connected = run_in(self.network.hosts[number].namespace, lambda: socket.create_connection(address))
        return trio.SocketStream(trio.socket.from_stdlib_socket(connected))
