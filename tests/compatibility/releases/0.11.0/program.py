"""A program that uses what release 0.11.0 added. It must run, unchanged, on every later release.

It waits for its admission, allows long jobs, passes a backlog by priority, cancels one job and inspects a failed one.
Do not adapt it to a release.
"""

import asyncio
import tempfile

from dep2p import Realm
from dep2p.client import Client

PATIENCE_S = 120
OPTIONS = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}
REALM = Realm.generate("team")


async def admitted_member(client):
    async with Client.embedded(**OPTIONS) as newcomer:
        await newcomer.join_realm(REALM, await client.listen_addrs(), wait_s=PATIENCE_S)
        assert await client.peer_id() in [each.peer for each in await newcomer.members("team")]


async def long_jobs(queues):
    await queues.create("renders")
    await queues.set_limits("renders", msg_timeout_max_s=7_200)
    assert (await queues.info("renders")).options.msg_timeout_max_s == 7_200


async def urgent_job(queues):
    mail = await queues.create("mail")
    await queues.create_channel("mail", "workers")
    for _ in range(4):
        await mail.publish_many([b"newsletter"] * 500)
    cancelled = await mail.publish(b"cancelled", priority=9)
    await mail.publish(b"urgent", priority=5)
    await queues.cancel_deferred("mail", [cancelled], ready=True)
    async with queues.consume("mail", "workers", max_in_flight=1, count=1) as jobs:
        async for job in jobs:
            assert job.body == b"urgent"
            await job.finish()


async def failed_job(queues):
    await (await queues.create("prints")).publish(b"page")
    async with queues.consume("prints", "workers", count=1) as jobs:
        async for job in jobs:
            await job.requeue(delay_s=3_000, reason="no paper")
    (page,) = await queues.peek("prints", "workers")
    assert (page.attempts, page.last_error) == (1, "no paper")


async def main(data_dir):
    async with asyncio.timeout(PATIENCE_S), Client.embedded(REALM, data_dir=data_dir, **OPTIONS) as client:
        await admitted_member(client)
        for use in (long_jobs, urgent_job, failed_job):
            await use(client.queues.of("team"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        asyncio.run(main(root))
    print("a program for release 0.11.0 runs")
