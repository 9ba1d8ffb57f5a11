"""Ten whole nodes with ordinary programs, traced in virtual time, in which faults can be planted by name.

All read `news`, which ash, birch and cedar publish. Ash and birch publish `orders` reliably to dogwood, elm and fir.
Birch and cedar send `jobs` reliably to elm. Ash, ivy and juniper call `price` and `stock` at fir, ginkgo and hazel.
"""

import contextlib
import dataclasses
from collections import deque
from random import Random

import trio

from dep2p import Dep2pError, GossipParams, Identity, Limits, Node, Realm, TraceSettings
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks, on_machine, run_with_clocks
from tests.fast_loop import fast_loop
from tests.outboxes import with_outbox
from tests.simulation.virtual import _Scheduler

NAMES = tuple("ash birch cedar dogwood elm fir ginkgo hazel ivy juniper".split())
SERVERS = ("fir", "ginkgo", "hazel")
FAR_SIDE = ("cedar", "hazel", "juniper")
START_S = 5
"""When the programs begin."""
FAULT_S = 12
"""When a fault begins, unless it is there from the start."""
PARTITION_S = 45
_SLOW_TO_SHOW = {"jobs-hang", "orders-hang", "orders-slow", "partition", "rolling-restart"}
_SILENCE_S = Limits().liveness_interval_s + Limits().liveness_timeout_s


class _Network(MemoryNetwork):
    """Holds what a cut link carries, as TCP does, and delays what goes to or from a distant host."""

    def __init__(self):
        super().__init__(latency_s=0.015)
        self.added_s = {}
        self._lanes = {}

    def post(self, sender, receiver, deliver, size_bytes=0):
        if (sender, receiver) not in self._lanes:
            self._lanes[sender, receiver] = deque()
            trio.lowlevel.spawn_system_task(self._carry, sender, receiver)
        delay_s = self.latency_s + self.added_s.get(sender, 0) + self.added_s.get(receiver, 0)
        self._lanes[sender, receiver].append((trio.current_time() + delay_s, deliver))

    async def _carry(self, sender, receiver):
        lane = self._lanes[sender, receiver]
        while lane:
            due_s, deliver = lane.popleft()
            await trio.sleep_until(due_s)
            while self.is_cut(sender, receiver):  # noqa: ASYNC110  TCP retransmits at intervals too
                await trio.sleep(0.5)
            deliver()
        del self._lanes[sender, receiver]


class _Programs:
    """What runs on one node. `plants` maps the name of each fault to the members that have it."""

    def __init__(self, world, name, node, nursery):
        self._world, self._name, self._node, self._nursery = world, name, node, nursery

    def _has(self, fault):
        return self._name in self._world.plants.get(fault, ())

    def _has_now(self, fault):
        return self._has(fault) and trio.current_time() > FAULT_S

    async def start(self):
        node, name = self._node, self._name
        await self._add_validator()
        buffer = {"buffer_items": 20} if self._has("small-buffer") else {}
        node.on_message("nwes" if self._has("typo") else "news", **buffer)(self._read)
        if name in ("dogwood", "elm", "fir") or self._has("reads-orders"):
            node.on_message("orders")(self._take_order)
        if name == "elm":
            node.on_notify("jobs")(self._do_job)
        if name in SERVERS:
            node.on_request("price", group="shop", rate_per_s=1)(self._price)
            node.on_request("stock")(self._stock)
        if name in ("ash", "birch", "cedar"):
            self._every(2, self._publish)
        if name in ("ash", "birch"):
            self._every(3, lambda: node.publish_reliably("orders", b"order"))
        if name in ("birch", "cedar"):
            self._every(4, lambda: node.send(self._world.peers["elm"], "jobs", b"job", reliable=True))
        if name in ("ash", "ivy", "juniper"):
            self._every(0.1 if self._has("flood") else 4, lambda: node.request_any("price", b"", timeout_s=3))
            self._every(2, self._ask_for_stock)

    async def _add_validator(self):
        async def slowly(_message):
            await trio.sleep(2)
            return True

        validators = {
            "rejects-all": lambda _message: False,
            "rejects-birch": lambda message: message.body != b"birch",
            "rejects-some": lambda _message: self._world.rng.random() > 0.1,
            "rejects-junk": lambda message: message.body != b"junk",
            "validates-slowly": slowly,
        }
        for fault, validator in validators.items():
            if self._has(fault):
                (await self._node.join("news")).add_validator(validator)

    def _every(self, period_s, action):
        async def once():
            with contextlib.suppress(Dep2pError):  # the faults make calls fail
                await action()

        async def repeat():
            await trio.sleep_until(START_S)
            while True:
                await trio.sleep(period_s * self._world.rng.uniform(0.8, 1.2))
                self._nursery.start_soon(once)

        self._nursery.start_soon(repeat)

    async def _publish(self):
        await self._node.publish("news", b"junk" if self._has_now("junk") else self._name.encode())

    async def _ask_for_stock(self):
        server = self._world.peers[self._world.rng.choice(SERVERS)]
        await self._node.request(server, "stokc" if self._has("wrong-name") else "stock", b"", timeout_s=3)

    async def _read(self, _message):
        if self._has("reads-slowly"):
            await trio.sleep(2)

    async def _take_order(self, _message):
        if self._has_now("orders-fail"):
            raise RuntimeError("the database is down")
        if self._has_now("orders-hang"):
            await trio.sleep_forever()
        if self._has("orders-slow"):
            await trio.sleep(4)

    async def _do_job(self, _message):
        if self._has_now("jobs-hang"):
            await trio.sleep_forever()

    async def _price(self, _request):
        return b"12"

    async def _stock(self, _request):
        if self._has("stock-fails"):
            raise RuntimeError("the database is down")
        await trio.sleep(10 if self._has("stock-slow") else 0.01)
        return b"7"


class _World:
    def __init__(self, folder, plants, seed, clocks):
        self.plants, self.rng = plants, Random(seed)
        self._folder, self._clocks = folder, clocks
        self._end_s = 82 if not plants or _SLOW_TO_SHOW & plants.keys() else 55
        self._network, self._scheduler = _Network(), _Scheduler(clocks.loop)
        self._realm = Realm.generate("wood")
        self._identities = {name: Identity.generate() for name in NAMES}
        self.peers = {name: identity.peer_id for name, identity in self._identities.items()}
        self._nodes, self._ends = {}, {}

    async def run(self):
        for name in self.plants.get("clock-off", ()):
            self._clocks.offsets_s[NAMES.index(name)] = -300
        async with trio.open_nursery() as self._nursery:
            for name in NAMES:
                await self._nursery.start(self._member, name)
            await trio.sleep_until(FAULT_S)
            for fault, names in self.plants.items():
                if (act := getattr(self, "_plant_" + fault.replace("-", "_"), None)) is not None:
                    self._nursery.start_soon(act, names)
            await trio.sleep_until(self._end_s)
            async with trio.open_nursery() as stopping:  # the traces end as live ones do, with messages on their way
                for name, node in self._nodes.items():
                    with on_machine(NAMES.index(name)):
                        stopping.start_soon(node.tracer.stop, "stopped by the operator")
            self._nursery.cancel_scope.cancel()

    async def _member(self, name, task_status):
        host = self._network.host(self._identities[name])
        known = [addr for other in ("ash", "birch") if other != name for addr in self._addrs_of(other)]
        options = {"host": host, "identity": host.identity, "bootstrap": known}
        options |= {"trace_dir": self._folder, "trace_settings": TraceSettings(rpcs=True)}
        if name in self.plants.get("no-mesh", ()):
            options["pubsub_params"] = GossipParams(d=0, d_lo=0, d_hi=0, d_score=0, d_out=0)
        with on_machine(NAMES.index(name)), trio.CancelScope() as life:
            realm = dataclasses.replace(self._realm, member_name=name)
            async with Node.open(realm, **with_outbox(options)) as node, trio.open_nursery() as programs:
                self._nodes[name], self._ends[name] = node, (life, programs.cancel_scope)
                await _Programs(self, name, node, programs).start()
                task_status.started()
                await self._probe(host)
            host.kill()

    def _addrs_of(self, name):
        return self._nodes[name].listen_addrs() if name in self._nodes else ()

    async def _probe(self, host):
        """End each connection that stays silent, as the liveness probe of a real host does."""
        silent_s = {}
        while True:
            await trio.sleep(1)
            silent = [c for c in host.connections() if c.twin.is_closed or self._network.is_cut(host.peer_id, c.peer)]
            silent_s = {each: silent_s.get(each, 0) + 1 for each in silent}
            for connection, seconds in silent_s.items():
                if seconds >= _SILENCE_S:
                    connection.abort("no answer to a liveness probe")

    async def _cut(self, side, seconds):
        for inside in side:
            for outside in (name for name in NAMES if name not in side):
                self._network.partition(self.peers[inside], self.peers[outside])
        await trio.sleep(seconds)
        self._network.heal()

    def _kill(self, name):
        """Its peers see a crash. Its own trace still ends in order, since cancelling a node closes that."""
        self._network.find(self.peers[name]).kill()
        del self._nodes[name]
        self._ends[name][0].cancel()

    async def _plant_partition(self, names):
        await self._cut(names, PARTITION_S)

    async def _plant_lasting_partition(self, names):
        await self._cut(names, self._end_s)

    async def _plant_stall(self, names):
        await self._cut(names, _SILENCE_S - 2)

    async def _plant_network_stall(self, names):
        for name in names:
            self._nursery.start_soon(self._cut, [name], _SILENCE_S - 2)

    async def _plant_pause(self, names):
        (name,) = names
        trio.lowlevel.add_instrument(self._scheduler)
        self._scheduler.frozen[NAMES.index(name)] = []
        await self._cut(names, _SILENCE_S - 2)
        self._scheduler.thaw(NAMES.index(name))

    async def _plant_slow_link(self, names):
        self._network.added_s = {self.peers[name]: 1.2 for name in names}

    async def _plant_flap(self, names):
        (name,) = names
        while trio.current_time() < self._end_s - 14:
            for connection in self._network.find(self.peers[name]).connections():
                connection.end("connection reset by the peer")
                connection.twin.end("connection reset by the peer")
            await self._cut(names, 6)
            await trio.sleep(8)

    async def _plant_crash(self, names):
        (name,) = names
        self._kill(name)

    async def _plant_crash_loop(self, names):
        (name,) = names
        while trio.current_time() < self._end_s - 14:
            self._kill(name)
            await trio.sleep(4)
            await self._nursery.start(self._member, name)
            await trio.sleep(9)

    async def _plant_restart(self, names):
        (name,) = names
        await trio.sleep(5)
        self._ends[name][1].cancel()
        await trio.sleep(15)
        await self._nursery.start(self._member, name)

    async def _plant_rolling_restart(self, names):
        for name in names:
            self._ends[name][1].cancel()
            await trio.sleep(4)
            await self._nursery.start(self._member, name)
            await trio.sleep(3)

    async def _plant_clock_jump(self, names):
        for name in names:
            self._clocks.offsets_s[NAMES.index(name)] = 600


def trace_realm(folder, plants, seed):
    """Write the traces of one run into a folder. Returns the peer id of each member."""
    clocks = VirtualClocks()

    async def main():
        world = _World(folder, plants, seed, clocks)
        await world.run()
        return world.peers

    with fast_loop():
        return run_with_clocks(main, seed, clocks)
