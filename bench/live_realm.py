"""A realm of whole nodes on the memory network, in virtual time: what the node pays to which all are connected."""

import gc
import sys
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from unittest.mock import patch

import trio
import trio.testing

from dep2p import Node, Realm
from dep2p.base.limits import Limits
from dep2p.host.interface import StreamHandler
from dep2p.identity import Identity
from dep2p.node.realm.membership import MembershipOptions
from dep2p.testing import MemoryHost, MemoryNetwork
from dep2p.testing.memory import MemoryStream
from dep2p.types import PeerId

_MEASURED = 10
_JOIN_INTERVAL_S = 0.05
_SETTLED_S = 90
"""Each member compares its records with the hub's within 75 s."""
_IDLE_S = 60
_WALL_S = 1_700_000_000
_is_hub = ContextVar("is_hub", default=False)


class _HubTime(trio.abc.Instrument):
    """Sums the CPU time of the steps of the hub's tasks."""

    total_s = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began_s = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task.context.get(_is_hub):
            self.total_s += time.thread_time() - self._began_s


class _HubHost(MemoryHost):
    async def run_handler(self, handler: StreamHandler, stream: MemoryStream) -> None:
        _is_hub.set(True)  # a system task inherits nothing
        await super().run_handler(handler, stream)


class _MeteredNetwork(MemoryNetwork):
    """The network's own task delivers bytes, and the receiver's callbacks run in it."""

    def __init__(self, hub: PeerId, meter: _HubTime) -> None:
        super().__init__()
        self._hub = hub
        self._meter = meter

    def hub_host(self, identity: Identity) -> MemoryHost:
        """Make the one host that others can dial."""
        host = self._hosts[identity.peer_id] = _HubHost(self, identity, 9_999)
        return host

    def post(self, sender: PeerId, receiver: PeerId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        def metered() -> None:
            began_s, before = time.thread_time(), _is_hub.set(True)  # tasks that it starts inherit this
            deliver()
            _is_hub.reset(before)
            self._meter.total_s += time.thread_time() - began_s

        super().post(sender, receiver, metered if receiver == self._hub else deliver, size_bytes)


class _DialingHost(MemoryHost):
    """A host that names no address, so that members do not dial each other."""

    def listen_addrs(self) -> list[str]:
        return []


def hub_costs(size: int) -> dict[tuple[str, str], float]:
    """Return the hub's CPU time, by work and unit. Each member checks each record: 1,000 take minutes and gigabytes."""
    meter = _HubTime()
    # A node whose wall clock falls behind the virtual one takes it for set back, and issues its record again.
    options = partial(MembershipOptions, wall_clock_s=lambda: _WALL_S + trio.current_time())
    gc.disable()  # it would walk the objects of all nodes within a step of one
    try:
        with patch("dep2p.node.node.MembershipOptions", options):
            return trio.run(
                _measure, size, meter, clock=trio.testing.MockClock(autojump_threshold=0), instruments=[meter]
            )
    finally:
        gc.enable()
        gc.collect()  # now, and not within the next measurement


async def _measure(size: int, meter: _HubTime) -> dict[tuple[str, str], float]:
    hub = Identity.generate()
    network = _MeteredNetwork(hub.peer_id, meter)
    realm, limits = Realm.generate("bench"), Limits(connections_max=max(512, 2 * size))
    nodes: list[Node] = []

    async def run_node(*, task_status: trio.TaskStatus[None]) -> None:
        _is_hub.set(not nodes)
        host = _DialingHost(network, Identity.generate(), 10_000 + len(nodes)) if nodes else network.hub_host(hub)
        async with Node.open(realm, identity=host.identity, host=host, limits=limits) as node:
            if nodes:
                await node.connect(nodes[0].listen_addrs()[0])
            nodes.append(node)
            task_status.started()
            await trio.sleep_forever()

    async def spent_s(seconds: float, *, joins: int = 0, leaves: Sequence[Node] = ()) -> float:
        before_s = meter.total_s
        for _ in range(joins):
            await nursery.start(run_node)
            await trio.sleep(_JOIN_INTERVAL_S)
        for node in leaves:
            await node.leave_realm(None)
        await trio.sleep(seconds)
        return meter.total_s - before_s

    costs: dict[tuple[str, str], float] = {}
    async with trio.open_nursery() as nursery:
        await spent_s(_SETTLED_S, joins=1 + size - _MEASURED)
        costs["live/join", "ms"] = await spent_s(0, joins=_MEASURED) / _MEASURED * 1e3
        costs["live/spread", "%"] = await spent_s(_SETTLED_S) / _SETTLED_S * 100
        if any(len(node.membership().members()) != size for node in nodes):
            raise ValueError(f"not all of {size} members know all others after {_SETTLED_S} s")
        costs["live/idle", "%"] = await spent_s(_IDLE_S) / _IDLE_S * 100
        costs["live/leave", "ms"] = await spent_s(0, leaves=nodes[-_MEASURED:]) / _MEASURED * 1e3
        nursery.cancel_scope.cancel()
    return costs


if __name__ == "__main__":
    for members in sys.argv[1:]:
        for (work, unit), cost in hub_costs(int(members)).items():
            print(f"growth/{work}/{members}  {cost:.3g} {unit}", flush=True)
