"""What `test_prefetch.py` shares with other tests."""

from contextlib import asynccontextmanager

from tests.node.history.capture.clients_setup import two_clients
from tests.node.queues.nodes import queue_sides


@asynccontextmanager
async def remote_queue(kind, **options):
    if kind == "node":
        async with queue_sides(2) as (broker, other):
            yield await other.at(broker).create("jobs", options)
    else:
        async with two_clients() as (broker, other):
            yield await other.queues.at(await broker.peer_id()).create("jobs", options)
