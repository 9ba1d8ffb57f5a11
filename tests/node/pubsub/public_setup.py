"""What `test_public.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from dep2p import Node, PublicPubSub
from dep2p.testing import MemoryNetwork


@asynccontextmanager
async def public_pair(
    first: bool | PublicPubSub = True, second: bool | PublicPubSub = True
) -> AsyncGenerator[tuple[Node, Node]]:
    """Two connected nodes in no realm."""
    network = MemoryNetwork()
    a_host, b_host = network.host(), network.host()
    async with (
        Node.open(host=a_host, identity=a_host.identity, public_pubsub=first) as a,
        Node.open(host=b_host, identity=b_host.identity, public_pubsub=second) as b,
    ):
        await a.host.dial(b.peer_id, b.listen_addrs())
        yield a, b
