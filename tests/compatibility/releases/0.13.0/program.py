"""A program that uses what release 0.13.0 added. It must run, unchanged, on every later release.

Two tasks share one `consume` loop, a publish with `on_no_peers="queue"` outlasts a cancelled `subscribe`, and an outbox
row waits for its queue. Do not adapt it to a release.
"""

import asyncio
import contextlib
import sqlite3
import tempfile
from pathlib import Path

from dep2p import Realm, create_outbox, publish_in
from dep2p.client import Client

PATIENCE_S = 120
OPTIONS = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}
REALM = Realm.generate("team")


async def shared_loop(queues):
    mail = await queues.create("mail")
    for number in range(6):
        await mail.publish(b"%d" % number)

    async def work(jobs):
        bodies = []
        for _ in range(3):
            job = await anext(jobs)
            bodies.append(job.body)
            await job.finish()
        return bodies

    async with queues.consume("mail", "workers") as jobs:
        first, second = await asyncio.gather(work(jobs), work(jobs))
    assert sorted(first + second) == [b"%d" % number for number in range(6)]


async def queued_publish(client):
    await client.publish("results", b"early", on_no_peers="queue")
    async with Client.embedded(REALM, **OPTIONS) as reader:
        await reader.connect((await client.listen_addrs())[0])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0), reader.subscribe("results"):
                pass
        async with reader.subscribe("results") as messages:
            assert (await anext(messages)).body == b"early"


async def waiting_row(queues, path):
    with contextlib.closing(sqlite3.connect(path)) as db, db:
        create_outbox(db)
        publish_in(db, "late", b"row")
    async with queues.relay(str(path)) as relay:
        await relay.flush()
        await queues.create("late")
        async with queues.consume("late", "workers", count=1) as jobs:
            async for job in jobs:
                assert job.body == b"row"
                await job.finish()


async def main(root):
    async with asyncio.timeout(PATIENCE_S), Client.embedded(REALM, data_dir=root / "node", **OPTIONS) as client:
        await shared_loop(client.queues)
        await queued_publish(client)
        await waiting_row(client.queues, root / "app.db")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        asyncio.run(main(Path(folder)))
    print("a program for release 0.13.0 runs")
