"""Every copy of a capture watches the Spark jobs that read any of them."""

import trio

from dep2p.protocols.queues.operations.offsets import FindOffsets
from tests.node.history.capture.capture_setup import fleet


async def jobs_at(node):
    await trio.sleep(20)
    return [(each.name, each.lag, each.is_stopped) for each in (await node.queues.of().info("readings")).readers]


async def test_a_later_copy_learns_of_jobs_their_progress_and_their_end(autojump_clock):
    async def report(node, name, **fields):
        await node.queues.of().ask(FindOffsets(queue="readings", reader=name, reader_timeout_ms=100_000, **fields))

    async with fleet(2, 1) as (old, new):
        for body in (b"1", b"2", b"3"):
            await (await old.publish_reliably("sensors.a", body)).wait()
        first = await old.queues.of().ask(FindOffsets(queue="readings", items_max=1))
        await report(old, "lake", after=first.until)
        await report(old, "pond")
        await new.queues.of().create("readings", {"capture": "sensors.>"})
        assert await jobs_at(new) == [("lake", 2, False), ("pond", 3, False)]
        await report(new, "pond", start="end")
        assert await jobs_at(old) == [("lake", 2, False), ("pond", 0, False)]
        await report(old, "pond", forget_reader=True)
        assert await jobs_at(old) == await jobs_at(new) == [("lake", 2, False)]
        await old.queues.of().delete("readings")
        await trio.sleep(10)
        assert await jobs_at(new) == [("lake", 2, True)]
