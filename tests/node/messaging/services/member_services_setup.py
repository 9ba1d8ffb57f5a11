"""What `test_member_services.py` shares with other tests."""

from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import trio
import trio.testing

from dep2p.node.node import Node
from dep2p.protocols.messaging.incoming import Request
from dep2p.testing import MemoryNetwork
from tests.node.realm.realm_nodes import TEAM, until


@asynccontextmanager
async def realm_of(count: int) -> AsyncGenerator[list[Node]]:
    """Nodes of one realm, each connected to all others."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for _ in range(count):
            host = network.host()
            addrs = nodes[0].listen_addrs() if nodes else []
            nodes.append(
                await stack.enter_async_context(Node.open(TEAM, host=host, identity=host.identity, bootstrap=addrs))
            )
        await until(lambda: all(node.realms()[0].members_up == count - 1 for node in nodes), timeout_s=120)
        yield nodes


def offer(
    node: Node, answer: Callable[[Request], bytes] = lambda request: request.body, **options: str
) -> Counter[str]:
    """Offer ``resize``; count the requests."""
    counts = Counter[str]()

    @node.on_request("resize", **({"group": "workers"} | options))  # type: ignore[arg-type]  # pyright: ignore
    async def resize(request: Request) -> bytes:
        counts["requests"] += 1
        await trio.sleep(0.01)
        return answer(request)

    return counts
