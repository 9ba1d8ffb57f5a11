"""What `test_distributed.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import trio
import trio.testing

from dep2p.base.limits import Limits
from dep2p.identity import Identity
from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.admin import CreateQueue, OptionValue, QueueInfo, QueueRoute
from dep2p.protocols.queues.names import logical_partition
from dep2p.storage.memory import MemoryStore
from dep2p.testing.memory import MemoryNetwork
from tests.node.messaging.nodes import REALM
from tests.node.queues.nodes import QueueSide

LEASE_S = 6.0


class Cluster:
    """Nodes with stores that outlive them, which can be killed and started again."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.network = MemoryNetwork()
        self.sides: list[QueueSide] = []
        self._nursery = nursery
        self._identities: list[Identity] = []
        self._stores: list[MemoryStore] = []
        self._scopes: list[trio.CancelScope] = []
        self._ended: list[trio.Event] = []

    async def add(self) -> None:
        self._identities.append(Identity.generate())
        self._stores.append(MemoryStore())
        self.sides.append(self._make(len(self.sides)))
        self._scopes.append(trio.CancelScope())
        self._ended.append(trio.Event())

    def _make(self, index: int) -> QueueSide:
        limits = Limits(request_timeout_s=10.0, dial_timeout_s=2.0)
        return QueueSide(self.network, limits, store=self._stores[index], identity=self._identities[index])

    async def start(self, index: int) -> None:
        side = self.sides[index]
        self._know()
        scope = self._scopes[index] = trio.CancelScope()
        ended = self._ended[index] = trio.Event()

        async def run(*, task_status: trio.TaskStatus[None]) -> None:
            try:
                with scope:
                    await side.run(task_status=task_status)
            finally:
                with trio.CancelScope(shield=True):
                    await side.engine.aclose()
                ended.set()

        await self._nursery.start(run)

    async def kill(self, index: int) -> None:
        self.sides[index].host.kill()
        self._scopes[index].cancel()
        await self._ended[index].wait()

    async def restart(self, index: int) -> None:
        self.sides[index] = self._make(index)
        await self.start(index)

    def _know(self) -> None:
        for side in self.sides:
            side.knows(*[other for other in self.sides if other is not side])


@asynccontextmanager
async def cluster(count: int) -> AsyncGenerator[Cluster]:
    async with trio.open_nursery() as nursery:
        made = Cluster(nursery)
        for _ in range(count):
            await made.add()
        for index in range(count):
            await made.start(index)
        yield made
        nursery.cancel_scope.cancel()


async def make(controller: Queues, nodes: list[QueueSide], partitions: int = 4, **options: OptionValue) -> QueueInfo:
    given: dict[str, OptionValue] = {"partitions": partitions, "order": "strict", "lease_s": LEASE_S, **options}
    return await controller.ask(CreateQueue(queue="jobs", options=given, nodes=tuple(side.peer for side in nodes)))


def shards(side: QueueSide) -> list[str]:
    return [name for name in side.engine.queue_names(REALM) if name.startswith("jobs.")]


def key_at(route: QueueRoute, node: str, *, count: int = 1) -> list[str]:
    """Keys whose partition is on a node."""
    mine = {each.partition for each in route.partitions if each.node == node}
    found: list[str] = []
    for number in range(10_000):
        logical = logical_partition(f"k{number}")
        if any(each.low <= logical < each.high and each.partition in mine for each in route.routes):
            found.append(f"k{number}")
            if len(found) == count:
                break
    return found
