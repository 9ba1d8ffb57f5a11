"""What `test_replay.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from dep2p.node.queues.public.queues import Queues
from tests.node.queues.nodes import queue_sides

everywhere = pytest.mark.parametrize("where", ["own", "member", "distributed"])


@asynccontextmanager
async def jobs(where: str) -> AsyncGenerator[Queues]:
    async with queue_sides(3) as [broker, user, other]:
        queues = broker.queues if where == "own" else user.at(broker)
        await queues.create("jobs", {"partitions": 3}, nodes=["self", other.peer] if where == "distributed" else [])
        await queues.create_channel("jobs", "w")
        await queues.set_retention("jobs", retention_s=600)
        yield queues


async def history(queues: Queues) -> list[str]:
    """Twelve finished messages, two seconds apart."""
    ids: list[str] = []
    for n in range(12):
        ids.append(await queues.publish("jobs", b"%d" % n, key=f"k{n % 6}", tags=["odd"] if n % 2 else []))
        await trio.sleep(2)
    assert await drained(queues, "w") == list(range(12))
    return ids


async def drained(queues: Queues, channel: str) -> list[int]:
    got: list[int] = []
    async with queues.consume("jobs", channel, max_in_flight=50) as messages:
        with trio.move_on_after(5):
            async for message in messages:
                assert message.attempts == 1
                got.append(int(message.body))
                await message.finish()
    return sorted(got)
