"""What `test_capture.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from dep2p import (
    HistoryGap,
)
from dep2p.testing import open_nodes


@asynccontextmanager
async def fleet(count=3, capturing=1, options=None, **arguments):
    """Nodes of which the first ones capture ``sensors.>``."""
    async with open_nodes(count, **arguments) as nodes:
        for node in nodes[:capturing]:
            await node.queues.of().create("readings", {"capture": "sensors.>", **(options or {})})
        await trio.sleep(3)
        yield nodes


async def take(messages, count):
    """So many items, with the bodies in place of messages."""
    with trio.fail_after(200):
        items = [await anext(messages) for _ in range(count)]
    return [getattr(item, "body", item) for item in items]


async def all_of(messages, quiet_s=30):
    found = []
    while True:
        with trio.move_on_after(quiet_s) as quiet:
            item = await anext(messages)
        if quiet.cancelled_caught:
            return found
        found.append(getattr(item, "body", item))


def numbered(low, high):
    return [b"%d" % number for number in range(low, high)]


async def reliably(node, bodies, topic="sensors.a", **options):
    return [await node.publish_reliably(topic, body, **options) for body in bodies]


def isolate(network, node, others):
    for other in others:
        network.partition(node.peer_id, other.peer_id)


def gaps_marked(items):
    return ["gap" if isinstance(each, HistoryGap) else each for each in items]
