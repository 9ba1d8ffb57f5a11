"""What `test_node.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import trio
import trio.testing

from dep2p import Node, Realm
from dep2p.node.realm.interface import MemberEvent
from dep2p.testing import MemoryNetwork
from dep2p.types import RealmId


def on(network: MemoryNetwork, realm: Realm | None = None, **options: Any) -> AbstractAsyncContextManager[Node]:
    """A node on a network in memory."""
    host = network.host()
    return Node.open(realm, host=host, identity=host.identity, **options)


@asynccontextmanager
async def nodes(count: int, realm: Realm | None, **options: Any) -> AsyncGenerator[list[Node]]:
    """Nodes on one network that know each other's addresses through the first one."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        made: list[Node] = []
        for _ in range(count):
            first = made[0].listen_addrs() if made else []
            made.append(await stack.enter_async_context(on(network, realm, bootstrap=first, **options)))
        yield made


async def until_up(node: Node, count: int, realm: Realm | None = None) -> None:
    """Until the node sees ``count`` members up."""
    changed = trio.Event()

    def on_event(_realm_id: RealmId, _event: MemberEvent) -> None:
        changed.set()

    unsubscribe = node.subscribe_members(on_event)
    with trio.fail_after(60):
        while sum(member.state == "up" for member in node.membership(realm).members()) < count:
            await changed.wait()
            changed = trio.Event()
    unsubscribe()
