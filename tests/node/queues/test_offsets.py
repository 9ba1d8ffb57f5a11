"""Reading by offset: on this node, at a member, and on several nodes."""

import struct
from itertools import pairwise

import pytest
import trio

from dep2p.protocols.queues.operations.offsets import DescribeProducer, FindOffsets, ReadColumns
from dep2p.protocols.queues.wire.frames import WireMessage
from tests.node.queues.nodes import queue_sides
from tests.node.queues.replay_setup import everywhere, history, jobs


async def find(queues, **fields):
    return await queues.ask(FindOffsets(queue="jobs", **fields))


async def bodies(queues, found, partition=0):
    read, after = [], found.after
    while after < found.until.offset:
        page = await queues.ask(ReadColumns(queue="jobs", partition=partition, after=after, until=found.until))
        read += [page.bodies[low:high] for (low,), (high,) in pairwise(struct.iter_unpack("<Q", page.body_bounds))]
        after = page.after
    return read


@pytest.mark.long_except("distributed")
@everywhere
async def test_ranges_give_each_message_once_until_retention_passes_them(autojump_clock, where):
    async with jobs(where) as queues:
        await history(queues)
        read, marks = [], []
        for partition in range(3):
            first = await find(queues, partition=partition, items_max=1)
            rest = await find(queues, partition=partition, after=first.until, items_max=99)
            assert (rest.count, rest.loss, rest.partitions) == (first.until.ahead, "", 3)
            read += await bodies(queues, first, partition) + await bodies(queues, rest, partition)
            marks += [(partition, first.until), (partition, rest.until)]
        assert sorted(map(int, read)) == list(range(12))
        await trio.sleep(700)
        for partition, mark in marks:
            assert (await find(queues, partition=partition, after=mark)).loss == ("removed" if mark.ahead else "")


@everywhere
async def test_the_largest_messages_fit_into_pages(autojump_clock, where):
    async with jobs(where) as queues:
        sent = [b"a" * 400_000, b"b" * 1_048_576, b"", b"c" * 300_000, b"d" * 300_000]
        for body in sent:
            await queues.publish("jobs", body, key="k", headers={"h": body[:16_000]})
        read = [await bodies(queues, await find(queues, partition=each, items_max=9), each) for each in range(3)]
        assert sorted(read) == [[], [], sent]


async def test_a_message_that_came_and_left_the_middle_of_the_log_is_a_loss(autojump_clock):
    async with queue_sides(1) as [side]:
        await side.queues.create("jobs")
        before = (await find(side.queues)).until
        await side.queues.publish("jobs", b"stays", delay_s=999)
        await side.queues.publish("jobs", b"goes")
        async with side.queues.consume("jobs", "w") as messages:
            await (await anext(messages)).finish()
        await trio.sleep(5)
        found = await find(side.queues, after=before, items_max=9)
        assert (found.loss, await bodies(side.queues, found)) == ("removed", [b"stays"])
        assert not (await find(side.queues, after=(await find(side.queues)).until)).loss


@pytest.mark.usefixtures("machine_clock")
async def test_the_skipped_start_of_a_new_partition_is_no_loss_until_a_message_expires(autojump_clock):
    async with queue_sides(1) as [side]:
        await side.queues.create("jobs", {"ttl_s": 600})
        (await side.engine.loaded(side.queues._namespace, "jobs")).registry.skip_numbers()
        await side.queues.publish("jobs", b"first")
        await trio.sleep(60)
        found = await find(side.queues, after=0, items_max=9)
        assert (found.loss, await bodies(side.queues, found)) == ("", [b"first"]) and found.until.offset > 1
        await trio.sleep(600)
        assert (await find(side.queues, after=0)).loss == "removed"


async def test_a_replayed_dead_letter_is_not_read_again(autojump_clock):
    async with queue_sides(1) as [side]:
        await side.queues.create("jobs", {"retention_s": 999})
        await side.queues.publish("jobs", b"once")
        async with side.queues.consume("jobs", "w") as messages:
            await (await anext(messages)).reject("bad")
        await trio.sleep(1)
        await side.queues.replay_all("jobs", "w")
        found = await find(side.queues, items_max=9)
        page = await side.queues.ask(ReadColumns(queue="jobs", until=found.until))
        assert (found.count, page.count, page.bodies) == (2, 2, b"once")


async def test_a_mark_does_not_fit_another_members_queue_with_the_same_offsets(autojump_clock):
    async with queue_sides(2) as sides:
        for side in sides:
            await side.queues.create("jobs")
            await side.queues.publish("jobs", b"x")
        found, _ = [await find(side.queues, items_max=1) for side in sides]
        assert (await find(sides[1].queues, after=found.until)).loss == "replaced"
        assert await bodies(sides[1].queues, found) == []


async def test_marks_and_producers_move_with_their_partition(autojump_clock):
    async with queue_sides(3) as [controller, old, new]:
        queues, messages = controller.queues, [WireMessage(b"", b"a"), WireMessage(b"", b"b")]
        await queues.create("jobs", nodes=[old.peer])
        await queues.publish_sequenced(
            "jobs", messages, (bytes(16), 7), (await queues.destinations("jobs", messages))[0]
        )
        mark = (await find(queues, items_max=1)).until
        await queues.move("jobs", (await queues.route("jobs")).partitions[0].partition, new.peer)
        await trio.sleep(60)
        assert (await queues.peek("jobs"))[0].node == new.peer
        found = await find(queues, after=mark, items_max=9)
        assert (found.loss, await bodies(queues, found)) == ("", [b"b"])
        assert (await queues.ask(DescribeProducer(queue="jobs", publisher="0" * 32))).number == 8
