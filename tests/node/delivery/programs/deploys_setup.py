"""What `test_deploys.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from dep2p.daemon.api.caller_names import subscriber_of
from dep2p.node.pubsub.subscription import SUBSCRIBER


@asynccontextmanager
async def program(node, script, pid, pattern="a.>", **options):
    agent = f"dep2p-client ({script}, pid {pid})".encode()
    before = SUBSCRIBER.set(subscriber_of({"headers": [(b"user-agent", agent)]}, None))
    async with node.subscribe(pattern, **options) as messages:
        SUBSCRIBER.reset(before)
        await trio.sleep(1)
        yield messages
