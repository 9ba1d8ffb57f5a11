"""One hub in memory, and the members that join through it."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from dep2p import InviteTerms, Node, Realm, TopicMessage
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox


class Star:
    def __init__(self, stack):
        self.network, self.realm, self.hub = MemoryNetwork(latency_s=0.005), Realm.generate("farm"), None
        self.nursery = None
        self._stack = stack

    async def add(self, host=None, **options):
        host = host or self.network.host()
        return await self._stack.enter_async_context(
            Node.open(self.realm, host=host, identity=host.identity, **with_outbox(options))
        )

    async def read(self, node, topic, bodies=None, **options):
        """Subscribe, and return a counter of the bodies that come."""
        bodies = Counter() if bodies is None else bodies

        async def read(task_status):
            async with node.subscribe(topic, **options) as messages:
                task_status.started()
                async for message in messages:
                    if isinstance(message, TopicMessage):
                        bodies[message.body] += 1

        await self.nursery.start(read)
        return bodies


@asynccontextmanager
async def open_star(*, is_governed=False):
    """The nodes may be added at any time, so the readers run in a nursery around them."""
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        star = Star(stack)
        star.nursery, star.hub = nursery, await star.add()
        if is_governed:
            await star.hub.governance().rotate()
            star.realm = Realm.from_invite(await star.hub.governance().invite(InviteTerms(uses=999))).realm
        star.realm = star.realm.with_bootstrap(star.hub.listen_addrs())
        yield star
        nursery.cancel_scope.cancel()


def each_once(count):
    return Counter(b"%d" % number for number in range(count))
