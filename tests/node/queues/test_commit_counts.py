"""What a job costs the disk."""

import trio

from dep2p import Node, Realm
from dep2p.testing import MemoryNetwork

JOBS = 50


async def test_a_result_and_the_next_delivery_share_a_commit(autojump_clock, tmp_path):
    host = MemoryNetwork().host()
    async with Node.open(Realm.generate("team"), host=host, identity=host.identity, data_dir=tmp_path) as node:
        jobs = await node.queues.create("jobs")
        await jobs.publish_many([b"%d" % number for number in range(JOBS)])
        await trio.sleep(1)
        store = node.services().captures._store.engine.store
        async with jobs.consume("workers") as messages:
            await (await anext(messages)).finish()
            before = store.statistics().fsyncs
            for _ in range(JOBS - 1):
                message = await anext(messages)
                await trio.sleep(0.02)
                await message.finish()
            assert JOBS - 3 <= store.statistics().fsyncs - before <= JOBS + 3
