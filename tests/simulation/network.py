"""The network of a plan: routers, relays, one-way partitions, thin links and liveness probes.

It stands in for dep2p/host, so transports, Noise, yamux and hole punching are not simulated.
"""

import contextlib
import math
from collections import Counter, deque

import trio

from dep2p.base.limits import Limits
from dep2p.host.interface import CircuitUse, is_tunnelled
from dep2p.protocols.netcheck.state import NetworkState, RelayService
from dep2p.testing.virtual_time import on_machine
from tests.simulation.hosts import MachineHost, OfficeNetwork

_SILENCE_S = Limits().liveness_interval_s + Limits().liveness_timeout_s
_SLICE_BYTES = 16_384


class PlannedNetwork(OfficeNetwork):
    def __init__(self, plan, frozen):
        super().__init__()
        self.plan, self.latency_s = plan, plan.latency_s
        self.by_number = {}
        self.cuts = []
        """Each is a list of the (sender, receiver) pairs whose packets are lost."""
        self.thin = []
        """Machines with their bytes per second."""
        self.sent_bytes, self.received_bytes = Counter(), Counter()
        self._frozen = frozen
        self._lanes = {}
        self._changed = trio.Event()

    def changed(self):
        """Let held packets and dials try again."""
        self._changed.set()
        self._changed = trio.Event()
        for host in self.hosts.values():
            for peer in self.hosts:
                host.wake_dial(peer)

    @contextlib.contextmanager
    def cut(self, side, *, is_one_way=False):
        """Lose the packets between some machines and all others."""
        pairs = [(one, other) for one in side for other in range(self.plan.machines) if other not in side]
        if not is_one_way:
            pairs += [pair[::-1] for pair in pairs]
        self.cuts.append(pairs)
        self.changed()
        yield
        self.cuts.remove(pairs)
        self.changed()

    def _hop_passes(self, sender, receiver):
        return receiver not in self._frozen and not any((sender, receiver) in cut for cut in self.cuts)

    def relay_between(self, sender, receiver):
        for hub in self.plan.relays(sender, receiver):
            if not self.by_number[hub].is_killed and self._hop_passes(sender, hub) and self._hop_passes(hub, receiver):
                return self.by_number[hub]
        return None

    def passes(self, sender, receiver):
        if self.plan.are_adjacent(sender, receiver):
            return self._hop_passes(sender, receiver)
        return self.relay_between(sender, receiver) is not None

    def post(self, sender, receiver, deliver, size_bytes=0):
        ends = self.hosts[sender].number, self.hosts[receiver].number
        if ends[0] != ends[1]:  # a node's link to itself uses no network
            self.sent_bytes[ends[0]] += size_bytes
            self.received_bytes[ends[1]] += size_bytes
        if ends not in self._lanes:
            self._lanes[ends] = deque()
            with on_machine(ends[1]):
                trio.lowlevel.spawn_system_task(self._carry, ends)
        self._lanes[ends].append((trio.current_time() + self.latency_s, size_bytes, deliver))

    async def _carry(self, ends):
        lane = self._lanes[ends]
        while lane:
            due_s, size_bytes, deliver = lane.popleft()
            if due_s > trio.current_time():
                await trio.sleep_until(due_s)
            while size_bytes > 0 and (rate := self._rate(ends)) < math.inf:
                await trio.sleep(min(size_bytes, _SLICE_BYTES) / rate)
                size_bytes -= _SLICE_BYTES
            while not self.passes(*ends):
                await self._changed.wait()
            deliver()
        del self._lanes[ends]

    def _rate(self, ends):
        return min((rate for number, rate in self.thin if number in ends), default=math.inf)


class PlannedHost(MachineHost):
    def __init__(self, network, identity, number, directory):
        super().__init__(network, identity, number, f"/ip4/192.0.2.{number + 1}/tcp/4001", directory)
        self._plan = plan = network.plan
        network.by_number[number] = self
        network.changed()
        if number < plan.hubs and plan.topology not in ("equals", "line", "crowd"):
            self.network_said = NetworkState(service=RelayService(True, "members", 0, 0, 0, 0))

    def listen_addrs(self):
        if not self._plan.is_hidden(self.number):
            return [self.addr]
        hubs = [hub for hub in range(self._plan.hubs) if self._plan.are_adjacent(hub, self.number)]
        return [f"{self.network.by_number[hub].addr}/p2p-circuit/p2p/{self.peer_id}" for hub in hubs]

    def _hears(self, remote):
        return self.network.passes(self.number, remote.number) and self.network.passes(remote.number, self.number)

    def _answers(self, connection):
        """A tunnel ends with any connection that carries it."""
        return is_tunnelled(connection) or self._hears(connection.twin.host)

    def _reaches(self, remote, known):
        if not self._hears(remote):
            return False
        # A hidden machine has a reservation only while it is connected to a relay.
        relays = (self.network.by_number[hub] for hub in self._plan.relays(self.number, remote.number))
        return not self._plan.is_hidden(remote.number) or any(remote.connections(hub.peer_id) for hub in relays)

    def _reaches_directly(self, remote):
        is_open = self._plan.are_adjacent(self.number, remote.number) and not self._plan.is_hidden(remote.number)
        return is_open and self._hears(remote)

    def _admit(self, connection):
        other = connection.twin.host.number
        if connection.circuit is None and not self._plan.are_adjacent(self.number, other):
            relay = self.network.relay_between(self.number, other) or self.network.by_number[0]
            connection.circuit = CircuitUse(relay.peer_id, False)
        super()._admit(connection)
        self.network.changed()

    async def probe_connections(self):
        """End each connection that stays silent, as the liveness probe does."""
        silent_s = {}
        while True:
            await trio.sleep(5)
            silent = [each for each in self.connections() if each.twin.is_closed or not self._answers(each)]
            silent_s = {each: silent_s.get(each, 0) + 5 for each in silent}
            for connection, seconds in silent_s.items():
                if seconds >= _SILENCE_S:
                    connection.abort("no answer to a liveness probe")
