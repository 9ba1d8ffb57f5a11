"""Programs of one node that read the same messages come back one by one after its restart."""

import shutil

import pytest
import trio

from dep2p import Lagged, MemberTerms, RightSet
from dep2p.errors import AccessDeniedError
from tests.node.delivery.log.log_setup import in_a_fleet, numbers, read
from tests.node.delivery.programs.returning_programs_setup import SENT, publish


async def leave_a_backlog(fleet):
    async with fleet.running("reader") as node, node.subscribe("a.b"), node.subscribe("a.b"), node.subscribe("a.>"):
        await trio.sleep(5)
    await publish(fleet, SENT)


@in_a_fleet
async def test_each_gets_the_backlog_and_none_waits_for_another(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 10) == SENT
        async with (
            node.subscribe("a.b", buffer_items=2) as second,
            node.subscribe("a.>") as overlapping,
            node.subscribe("a.b") as new,
        ):
            await publish(fleet, [b"later"])
            assert await read(second) == await read(overlapping) == [*SENT, b"later"]
            assert await read(first) == await read(new) == [b"later"]


@in_a_fleet
async def test_one_that_subscribes_twice_leaves_the_other_its_messages(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node:
        async with node.subscribe("a.b") as first:
            assert await read(first, 10) == SENT
        async with node.subscribe("a.b") as again, node.subscribe("a.b") as second:
            assert await read(again) == []
            assert await read(second) == SENT


@in_a_fleet
async def test_messages_that_the_first_has_returned_reach_the_second_once(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node:
        async with node.subscribe("a.b") as first:
            await anext(first)
            await trio.sleep(1)
        async with node.subscribe("a.>") as second:
            assert await read(second) == SENT


@in_a_fleet
async def test_one_that_is_late_gets_a_gap(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 90) == SENT
        async with node.subscribe("a.b") as second:
            assert await read(second) == [Lagged(len(SENT))]


@in_a_fleet
async def test_two_that_cannot_be_told_apart_get_both_backlogs(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 10) == SENT
    async with fleet.running("reader") as node, node.subscribe("a.b") as one, node.subscribe("a.b") as other:
        assert await read(one) == await read(other) == SENT


@in_a_fleet
async def test_one_that_exits_before_the_other_at_a_reboot_gets_what_came_in_between(fleet):
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        async with node.subscribe("a.>"):
            await trio.sleep(5)
        await publish(fleet, SENT)
        assert await read(first, 2) == SENT
    async with fleet.running("reader") as node, node.subscribe("a.b") as first, node.subscribe("a.>") as second:
        assert await read(first) == []
        assert await read(second) == SENT


@in_a_fleet
async def test_a_message_that_is_returned_before_its_commit_reaches_the_second_once(fleet):
    async with fleet.running("reader") as node, node.subscribe("a.b"), node.subscribe("a.>"):
        await trio.sleep(5)
    async with fleet.running("reader") as node, trio.open_nursery() as nursery:
        async with node.subscribe("a.b") as first:
            nursery.start_soon(node.publish_reliably, "a.b", b"own")
            while not len(first):
                await trio.lowlevel.checkpoint()
        await trio.sleep(1)
        async with node.subscribe("a.>") as second:
            await trio.sleep(5)
            assert await read(second, 5) == [b"own"]


@in_a_fleet
async def test_a_message_that_waits_for_several_counts_once_towards_the_bound(fleet):
    large = [each * 100_000 for each in numbers(8)]
    await leave_a_backlog(fleet)
    await publish(fleet, large)
    async with fleet.running("reader", delivery_queue_bytes_max=2**20) as node, node.subscribe("a.b") as first:
        await read(first, 10)
        async with node.subscribe("a.b") as second:
            assert await read(second, 5) == [*SENT, *large]


@in_a_fleet
async def test_a_handle_does_not_hear_what_it_has_published_before_it_subscribes_again(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.>") as first:
        assert await read(first, 10) == SENT
        topic = await node.pubsub().join("a.b")
        await topic.publish(b"own", reliable=True)
        assert await read(first, 1) == [b"own"]
        async with topic.subscribe() as own, node.subscribe("a.b") as other:
            assert await read(own, 5) == SENT
            assert await read(other, 5) == [*SENT, b"own"]


@in_a_fleet
async def test_one_whose_node_has_lost_its_right_meanwhile_gets_nothing(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 10) == SENT
        await fleet.hub.governance().admit(node.peer_id, MemberTerms(rights=RightSet.parse(["subscribe:a.c"])))
        await trio.sleep(5)
        with pytest.raises(AccessDeniedError):
            async with node.subscribe("a.>") as second:
                await anext(second)


@in_a_fleet
async def test_a_validator_judges_what_came_before_its_program_was_back(fleet):
    accepted = []

    async def judge(message):
        await trio.sleep(0.1)
        if message.body == b"2":
            return False
        accepted.append(message.body)
        return True

    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node:
        (await node.join("a.b")).add_validator(judge)
        for pattern in ("a.b", "a.>"):
            async with node.subscribe(pattern) as messages:
                assert await read(messages, 10) == accepted == [b"0", b"1", b"3", b"4"]
    assert len(fleet.hub.delivery().lost()) == 1 and not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_one_gets_nothing_from_an_author_that_was_removed_before_it_was_back(fleet):
    await fleet.leave_subscribed("reader", "a.b")
    async with fleet.running("author") as author:
        await author.publish_reliably("a.b", b"open the door")
        async with fleet.running("reader") as node:
            await trio.sleep(5)
            await fleet.hub.governance().remove(author.peer_id)
            await trio.sleep(5)
            async with node.subscribe("a.b") as messages:
                assert await read(messages, 20) == []


@in_a_fleet
async def test_a_backlog_beyond_the_memory_comes_from_disk(fleet):
    backlog = [*SENT, *numbers(300)]
    await leave_a_backlog(fleet)
    await publish(fleet, backlog[len(SENT) :])
    async with fleet.running("reader", delivery_queue_bytes_max=2**16) as node, node.subscribe("a.b") as first:
        assert await read(first, 10) == backlog
        async with node.subscribe("a.b") as second:
            assert await read(second, 5) == backlog


def take_image(fleet):
    shutil.copytree(fleet.folder / "reader", fleet.folder / "image")


def crash_at_image(fleet):
    shutil.rmtree(fleet.folder / "reader")
    (fleet.folder / "image").rename(fleet.folder / "reader")


BUFFERS = {"large": {}, "dropping": {"buffer_items": 2}, "on disk": {"buffer_bytes": 1}}


@pytest.mark.parametrize("buffer", BUFFERS)
@pytest.mark.parametrize("has_crashed", [False, True])
def test_one_that_was_behind_the_other_goes_on_where_it_was(tmp_path, has_crashed, buffer):
    async def story(fleet):
        async with (
            fleet.running("reader") as node,
            node.subscribe("a.b") as fast,
            node.subscribe("a.>", **BUFFERS[buffer]),
        ):
            await trio.sleep(5)
            await publish(fleet, SENT)
            assert await read(fast, 0.1) == SENT
            take_image(fleet)
        if has_crashed:
            crash_at_image(fleet)
        async with fleet.running("reader") as node, node.subscribe("a.b") as fast, node.subscribe("a.>") as slow:
            assert await read(fast) == []
            assert await read(slow) == ([Lagged(3), *SENT[3:]] if buffer == "dropping" else SENT)

    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize(("buffer", "is_closed"), [("dropping", False), ("dropping", True), ("on disk", False)])
def test_one_that_has_caught_up_before_a_crash_gets_no_gap(tmp_path, buffer, is_closed):
    async def story(fleet):
        async with (
            fleet.running("reader") as node,
            node.subscribe("a.b") as fast,
            node.subscribe("a.>", **BUFFERS[buffer]) as slow,
        ):
            await trio.sleep(5)
            await publish(fleet, SENT)
            assert await read(fast, 1) == SENT
            if is_closed:
                slow.close()
            assert (await read(slow, 5))[-1] == SENT[-1]
            await trio.sleep(1)
            take_image(fleet)
        crash_at_image(fleet)
        async with fleet.running("reader") as node, node.subscribe("a.b") as fast, node.subscribe("a.>") as slow:
            assert await read(fast, 5) == await read(slow, 5) == []

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_backlog_lasts_until_its_program_has_read_it(fleet):
    await leave_a_backlog(fleet)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 10) == SENT
    async with fleet.running("reader") as node, node.subscribe("a.>"):
        await trio.sleep(1)
    for expected in SENT, []:
        async with fleet.running("reader") as node, node.subscribe("a.>") as second:
            assert await read(second, 1) == expected


@pytest.mark.parametrize("buffer_items", [2, 100])
def test_one_that_a_later_program_has_overtaken_misses_nothing(tmp_path, buffer_items):
    async def story(fleet):
        async with fleet.running("reader") as node, node.subscribe("a.b"), node.subscribe("a.>"):
            await trio.sleep(5)
        await publish(fleet, SENT)
        async with fleet.running("reader") as node, node.subscribe("a.>", buffer_items=buffer_items):
            await trio.sleep(10)
            async with node.subscribe("a.b") as fast:
                assert await read(fast, 5) == SENT
                take_image(fleet)
        crash_at_image(fleet)
        async with fleet.running("reader") as node, node.subscribe("a.>") as slow:
            assert await read(slow) == SENT

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_messages_that_neither_has_handled_come_again_without_a_gap(fleet):
    async with fleet.running("reader") as node, node.subscribe("a.b"), node.subscribe("a.>"):
        await trio.sleep(5)
        await publish(fleet, SENT)
        await trio.sleep(5)
    async with fleet.running("reader") as node, node.subscribe("a.b") as one, node.subscribe("a.>") as other:
        assert await read(one) == await read(other) == SENT


@in_a_fleet
async def test_a_worker_leaves_no_gap_for_a_new_subscriber(fleet):
    async with fleet.running("reader") as node, node.subscribe("a.b"), node.subscribe("a.>", group="workers"):
        await trio.sleep(5)
    await publish(fleet, SENT)
    async with fleet.running("reader") as node, node.subscribe("a.b") as first:
        assert await read(first, 90) == SENT
        async with node.subscribe("a.>") as new:
            assert await read(new) == []
