"""A realm in which a raised size limit has not reached one member."""

import dataclasses
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio

from dep2p import Dep2pError, Limits, Node, Realm
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox

MIB = 1 << 20
RAISED = 8 * MIB
SMALL = [b"%d" % each for each in range(20)]
NOISE = random.Random(1).randbytes(5 * MIB)
LARGE = {"random": NOISE[:2_000_000], "compressible": b"0123456789" * 200_000, "just-over": NOISE[: MIB + 100]}
"""The decoder skips the first. The other two fit into a frame, and fail when they are read."""
each_large = pytest.mark.parametrize("large", LARGE.values(), ids=LARGE)


def around(large):
    return [*SMALL[:10], large, *SMALL[10:]]


def refused_of(node):
    """Return how many oversized messages a node has noted of each member."""
    return {each.peer: each.refused["message_size"] for each in node.quotas() if "message_size" in each.refused}


class Rollout:
    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.network, self.realm = MemoryNetwork(latency_s=0.015), Realm.generate("farm")
        self.nodes = []

    async def add(self, limit=RAISED, **options):
        host, known = self.network.host(), [addr for each in self.nodes for addr in each.listen_addrs()]
        realm = dataclasses.replace(self.realm, member_name=f"n{len(self.nodes)}")
        if self.folder is not None:
            options["data_dir"] = self.folder / realm.member_name
        limits = Limits(message_bytes_max=limit)
        opening = Node.open(
            realm, host=host, identity=host.identity, bootstrap=known, limits=limits, **with_outbox(options)
        )
        self.nodes.append(await self.stack.enter_async_context(opening))
        await trio.sleep(2)
        return self.nodes[-1]

    def cut_off(self, node):
        for other in self.nodes:
            if other is not node:
                self.network.partition(node.peer_id, other.peer_id)
                for connection in (*node.host.connections(other.peer_id), *other.host.connections(node.peer_id)):
                    connection.abort("switched off")


@asynccontextmanager
async def rollout(folder=None):
    async with AsyncExitStack() as stack:
        yield Rollout(stack, folder)


async def all_at_once(call, bodies):
    """Start the calls in order, and return each one's result or error."""
    results = [None] * len(bodies)

    async def one(index):
        try:
            results[index] = await call(bodies[index])
        except Dep2pError as error:
            results[index] = error

    async with trio.open_nursery() as nursery:
        for index in range(len(bodies)):
            nursery.start_soon(one, index)
            await trio.sleep(0.001)
    return results


async def bodies_within(seconds, messages):
    found = []
    with trio.move_on_after(seconds), suppress(StopAsyncIteration):
        async for each in messages:
            found.append(getattr(each, "body", each))
    return found
