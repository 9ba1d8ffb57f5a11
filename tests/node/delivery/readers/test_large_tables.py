"""A member whose table of readers travels as changes is treated like any other."""

import trio

from tests.node.pubsub.fleet import open_fleet
from tests.node.pubsub.nodes import host_of

TOPICS = [f"jobs.{number}" for number in range(20)]


async def test_a_leaf_gives_no_jobs_to_an_absent_worker_of_many_topics(tmp_path, autojump_clock):
    async def publish_to_all():
        for topic in TOPICS:
            await leaf.publish_reliably(topic, b"job")
        await trio.sleep(5)

    async def work(message):
        done.append(message.topic)

    async with open_fleet(1) as fleet:
        (leaf,), done = fleet.leaves, []
        workers = [await fleet.add(data_dir=tmp_path / name) for name in ("absent", "present")]
        for worker in workers:
            for topic in TOPICS:
                worker.on_message(topic, group="workers")(work)
        await trio.sleep(10)
        await publish_to_all()
        host_of(workers[0]).kill()
        await trio.sleep(30)
        await publish_to_all()
        assert sorted(done) == sorted(TOPICS * 2)
