"""Seeking, browsing, importing and publishing once: on this node, at a member, and on several nodes."""

import pytest
import trio
import trio.testing

from dep2p.control.queues import PublishedMessage
from dep2p.errors import ProtocolError, QueueAccessError, QueueMessageNotFoundError
from dep2p.node.queues.broker import log_reader
from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.admin import MessageInfo
from tests.node.queues.distributed.distributed_setup import cluster
from tests.node.queues.nodes import exported, queue_sides
from tests.node.queues.replay_setup import drained, everywhere, history, jobs


async def found(queues: Queues, **conditions: str) -> list[int]:
    async with queues.browse("jobs", **conditions) as messages:
        return sorted([int(each.body) async for each in messages])


@pytest.mark.long_except("member")
@everywhere
async def test_a_channel_goes_to_and_begins_at_any_position(autojump_clock: trio.testing.MockClock, where: str) -> None:
    async with jobs(where) as queues:
        ids = await history(queues)
        times = sorted(each.published_s for each in await exported(queues, "jobs"))
        positions: dict[str | float, int] = {"start": 0, ids[7]: 7, times[4]: 4, times[4] + 1: 5, 1e10: 12, "end": 12}
        for number, (position, first) in enumerate(positions.items()):
            assert await queues.seek("jobs", "w", position) == 12 - first
            await queues.create_channel("jobs", f"new{number}", start=position)
            assert await drained(queues, "w") == await drained(queues, f"new{number}") == list(range(first, 12))
        await trio.sleep(620)
        assert await queues.seek("jobs", "w", "start") == 0
        with pytest.raises(QueueMessageNotFoundError, match="retention"):
            await queues.seek("jobs", "w", ids[7])


@everywhere
@pytest.mark.parametrize("bound", ["_PAGES_MAX", "ANSWER_BYTES"])
async def test_browsing_finds_by_key_tag_id_and_position(
    autojump_clock: trio.testing.MockClock, where: str, bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_reader, "_PAGE_ITEMS", 2)
    monkeypatch.setattr(log_reader, bound, 1)
    async with jobs(where) as queues:
        ids = await history(queues)
        assert await found(queues) == list(range(12))
        assert await found(queues, key="k2") == [2, 8]
        assert await found(queues, key="k") == await found(queues, key="k2", tag="odd") == []
        assert await found(queues, tag="odd", start=ids[5]) == [5, 7, 9, 11]
        assert await found(queues, id=ids[9]) == [9]
        with pytest.raises(QueueMessageNotFoundError):
            await found(queues, id="f" * 16)
        assert await queues.peek("jobs") == []
        await queues.set_retention("jobs")
        assert await found(queues) == []


@everywhere
async def test_an_import_keeps_attributes_and_order(autojump_clock: trio.testing.MockClock, where: str) -> None:
    def content(messages: list[MessageInfo]) -> list[object]:
        return [(each.body, each.key, each.tags, each.priority, each.headers, bool(each.due_s)) for each in messages]

    async with jobs(where) as queues:
        await queues.create("old")
        await queues.publish_many("old", [bytes([n % 256]) for n in range(300)], key="k")
        await queues.publish("old", b"", key="k", tags=["t"], priority=3, headers={"h": b"\xff"}, delay_s=86_400)
        before = await exported(queues, "old")
        assert await queues.import_messages("jobs", before) == 301
        assert content(await exported(queues, "jobs")) == content(before)


@everywhere
async def test_of_publishes_with_one_id_one_is_taken_until_the_window_is_over(
    autojump_clock: trio.testing.MockClock, where: str
) -> None:
    async with jobs(where) as queues:
        answers: list[PublishedMessage] = []

        async def publish() -> None:
            answers.append(await queues.publish_once("jobs", b"1", "order-17"))

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(publish)
                nursery.start_soon(queues.publish, "jobs", b"2")
        assert await drained(queues, "w") == [1, 2, 2, 2, 2, 2]
        await publish()
        assert sorted(each.already for each in answers) == [False] + [True] * 5
        [first] = {each.id for each in answers}
        assert await found(queues, id=first) == [1]
        await trio.sleep(120)
        await publish()
        assert not answers[-1].already


async def test_a_seek_needs_the_right_and_never_overtakes_a_key(autojump_clock: trio.testing.MockClock) -> None:
    async with queue_sides(2) as [broker, user]:
        queues = broker.queues
        await queues.create("jobs", access={"administer": "owner"})
        await queues.set_retention("jobs", retention_items=10)
        await queues.create("jobs")  # as its program does at the next start
        await queues.publish_many("jobs", [b"1", b"2"], key="k")
        async with queues.consume("jobs", "w", exclusive=True) as messages:
            held = await anext(messages)
            with pytest.raises(QueueAccessError):
                await user.at(broker).seek("jobs", "w", "end")
            with pytest.raises(ValueError, match="in flight"):
                await queues.seek("jobs", "w", "start")
            await queues.pause("jobs", "w")
            await held.finish(durable=True)
            assert await queues.seek("jobs", "w", "start") == 2
            await queues.resume("jobs", "w")
            for body in (b"1", b"2"):
                held = await anext(messages)
                assert held.body == body
                await held.finish()


@everywhere
@pytest.mark.parametrize("keeps", [False, True])
async def test_a_seek_counts_or_keeps_older_delayed_jobs(autojump_clock, caplog, where, keeps):
    async with jobs(where) as queues:
        await queues.publish_many("jobs", [b"99"] * 3, delay_s=200)
        ids = await history(queues)
        assert (await queues.seek_and_report("jobs", "w", ids[10], dry_run=True)).dropped == 3
        with pytest.raises((ValueError, ProtocolError), match=r"3 in all.*--keep-unfinished.*--drop-unfinished"):
            await queues.seek("jobs", "w", ids[10])
        assert await drained(queues, "w") == []
        assert await queues.seek("jobs", "w", ids[10], keep_unfinished=keeps) == (5 if keeps else 2)
        assert await drained(queues, "w") == [10, 11]
        await trio.sleep(200)
        assert await drained(queues, "w") == ([99] * 3 if keeps else [])
    assert ("has dropped 3 unfinished" in caplog.text) is not keeps


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
async def test_a_kept_retry_has_its_time_and_its_attempts(autojump_clock, crashes, exclusive):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", {"retention_s": 600.0})
        await queues.create_channel("jobs", "w", exclusive=exclusive)
        ids = [await queues.publish("jobs", b"%d" % n, key=f"k{n}") for n in range(3)]
        async with queues.consume("jobs", "w", exclusive=exclusive, count=3) as messages:
            async for message in messages:
                await (message.requeue(delay_s=200) if message.body == b"0" else message.finish())
        await queues.seek("jobs", "w", ids[2], keep_unfinished=True)
        if crashes:
            await nodes.kill(0)
            await nodes.restart(0)
        got = []
        async with nodes.sides[0].queues.consume("jobs", "w", exclusive=exclusive, count=2) as messages:
            async for message in messages:
                got.append((message.body, message.attempts, trio.current_time() > 190))
                await message.finish()
    assert got == [(b"2", 1, False), (b"0", 2, True)]
