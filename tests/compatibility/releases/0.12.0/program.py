"""A program that uses what release 0.12.0 added. It must run, unchanged, on every later release.

It publishes right after another member has subscribed, names things by an enum, retries a job after a `timedelta`,
and skips a backlog but keeps a delayed job. Do not adapt it to a release.
"""

import asyncio
import tempfile
from datetime import timedelta
from enum import Enum

from dep2p import Realm, RetryMessage
from dep2p.client import Client

PATIENCE_S = 120
OPTIONS = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}
REALM = Realm.generate("team")


class Event(str, Enum):  # noqa: UP042 - its str() is not its value
    PAID = "paid"


async def first_message(client):
    async with Client.embedded(REALM, **OPTIONS) as reader:
        await reader.connect((await client.listen_addrs())[0])
        async with reader.subscribe(Event.PAID) as messages:
            await client.publish("paid", b"first")
            assert (await anext(messages)).body == b"first"


async def returned_coroutine(client):
    async def double(number):
        return 2 * number

    @client.on_request("double")
    async def answer(number: int):
        return double(number)

    assert await client.request(await client.peer_id(), "double", 21, response_type=int) == 42


async def retried_job(queues):
    await (await queues.create("mail")).publish(b"letter")
    attempts = asyncio.Queue()

    async def handle(job):
        attempts.put_nowait(job.attempts)
        if job.attempts == 1:
            raise RetryMessage(delay_s=timedelta(milliseconds=100))

    async with queues.consumer("mail", "workers", handle):
        assert [await attempts.get(), await attempts.get()] == [1, 2]


async def skipped_backlog(queues):
    reports = await queues.create("reports")
    await queues.create_channel("reports", "workers")
    await reports.publish(b"later", delay_s=3_000)
    async with queues.consume("reports", "workers", count=1) as jobs:
        await reports.publish(b"now")
        async for job in jobs:
            await job.finish()
    await reports.publish(b"skipped")
    await queues.seek("reports", "workers", "end", keep_unfinished=True)
    assert [each.body for each in await queues.deferred("reports", "workers")] == [b"later"]


async def main(data_dir):
    async with asyncio.timeout(PATIENCE_S), Client.embedded(REALM, data_dir=data_dir, **OPTIONS) as client:
        await first_message(client)
        await returned_coroutine(client)
        for use in (retried_job, skipped_backlog):
            await use(client.queues.of("team"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        asyncio.run(main(root))
    print("a program for release 0.12.0 runs")
