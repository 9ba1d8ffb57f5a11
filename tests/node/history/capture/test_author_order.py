"""A FIFO worker gets each author's reliable messages in order, although repair stores old ones behind new ones."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from dep2p.cli.commands.queue.history import QueueHistory, history_lines
from dep2p.node.history.capture.repairing.repair import Repair
from dep2p.node.history.capture.service import Captures
from tests.node.history.capture.author_order_setup import miss, publish
from tests.node.history.capture.hubs import billing, findings, hubs_and_app
from tests.node.history.capture.small_blocks import small_blocks
from tests.node.tracing.tracing_setup import BARE, events_in, of_kind


@asynccontextmanager
async def fifo(queues, channel="billing", from_start=True):
    got = []

    async def handle(job):
        got.append(int(job.body))

    async with queues.consumer("events", channel, handle, from_start=from_start, mode="fifo"):
        yield got


async def channel_of(node):
    (channel,) = (await node.queues.of().info("events")).channels
    return channel


@pytest.fixture
def slow_repair(monkeypatch):
    """Repair stores two messages a second."""

    async def store_slowly(repair, peer, other, rows, clock, store=Repair._store):
        for at in range(0, len(rows), 4):
            await trio.sleep(2)
            await store(repair, peer, other, rows[at : at + 4], clock)

    monkeypatch.setattr(Repair, "_store", store_slowly)


@asynccontextmanager
async def behind_a_gap(folder, **options):
    """The channel's copy lacks 1 to 9, which a stopped copy has, and has just stored 10 to 14."""
    async with hubs_and_app(folder, 0) as (hubs, app):
        first, second = await hubs.add_copy(**options), await hubs.add_copy()
        async with fifo(await billing(app)) as got:
            await miss(hubs, app, first, range(1, 10))
            await hubs.stop(second)
            first = await hubs.start(first)
            await publish(app, range(10, 15))
            await trio.sleep(15)
            yield hubs, app, first, second, got


@pytest.mark.parametrize("index", [nullcontext, small_blocks], ids=["index in memory", "index on disk"])
async def test_what_a_copy_has_missed_comes_before_new_messages(autojump_clock, tmp_path, slow_repair, index):
    with index():
        async with hubs_and_app(tmp_path) as (hubs, app, first, _second):
            async with fifo(await billing(app)) as got:
                await miss(hubs, app, first, range(1, 40))
                first = await hubs.start(first)
                await publish(app, range(40, 80), 0.4)
                await trio.sleep(30)
            async with first.queues.of().export("events") as messages:
                assert [int(each.body) async for each in messages] != list(range(80)), "the store did not wait"
            await hubs.stop(first)
            first = await hubs.start(first)
            async with fifo(first.queues.of(), "replay") as replayed:
                await trio.sleep(5)
            assert got == replayed == list(range(80))
            assert findings(first) == ""


async def test_a_copy_that_was_cut_off_for_long_still_waits_for_the_other(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second), fifo(await billing(app)) as got:
        await miss(hubs, app, first, range(1, 10))
        await hubs.stop(second)
        await hubs.start(first)
        await trio.sleep(200)
        await publish(app, [10], 10)
        await hubs.start(second)
        await trio.sleep(15)
        assert got == list(range(11))


async def test_a_gap_holds_only_its_own_author_and_info_says_so(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path) as (hubs, _app, first, second, got):
        await publish(first, [100, 101], 1)
        assert got == [0, 100, 101]
        lines = history_lines(QueueHistory(await first.queues.of().info("events"), []))
        assert "order       billing: 5 messages wait for earlier ones that another copy may have" in lines
        await hubs.start(second)
        await trio.sleep(15)
        assert got == [0, 100, 101, *range(1, 15)]
        assert ((await channel_of(first)).held_back, findings(first)) == (0, "")


async def test_a_trace_does_not_show_the_restored_order_as_a_violation(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path) as (hubs, _app, first, second, got):
        await first.tracer.start(tmp_path / "trace", BARE)
        await hubs.start(second)
        await trio.sleep(15)
        await first.tracer.stop("enough")
        assert got == list(range(15))
    events = of_kind(events_in(tmp_path / "trace", first), "queue")
    hand_outs = [each for each in events if each["state"] == "handed_out"]
    positions = [each["position"] for each in hand_outs]
    assert positions != sorted(positions)
    assert not any(each.get("key") for each in hand_outs), "a report compares the positions of those with a key"
    assert {bool(each.get("key")) for each in events if each["state"] == "finished"} == {True}


async def test_holding_costs_no_attempt_through_a_restart(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path, max_attempts=1) as (hubs, _app, first, second, got):
        await publish(first, [100], 2)  # its delivery must not count the held messages as delivered
        await hubs.stop(first)
        await hubs.start(second)
        await hubs.start(first)
        await trio.sleep(45)
        assert got == [0, 100, *range(1, 15)]


async def test_a_seek_while_holding_starts_again_in_order(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path) as (hubs, _app, first, second, got):
        await first.queues.of().seek("events", "billing", "start")
        await hubs.start(second)
        await trio.sleep(15)
        assert got == [0, *range(15)]
        assert not first.losses.unacknowledged


@pytest.mark.parametrize("restarts", [False, True])
async def test_going_on_without_a_copy_and_late_messages_are_reported(autojump_clock, tmp_path, restarts):
    async with behind_a_gap(tmp_path) as (hubs, _app, first, second, got):
        await trio.sleep(60)
        assert got == [0, *range(10, 15)]
        if restarts:
            await hubs.stop(first)
            first = await hubs.start(first)
        assert "has gone on without earlier messages" in findings(first)
        await hubs.start(second)
        await trio.sleep(45)
        assert got[6:] == list(range(1, 10))
        assert (await channel_of(first)).counts["out_of_order"] == 9
        await hubs.stop(first)
        first = await hubs.start(first)
        assert "got 9 messages out of order" in findings(first) and "has gone on" not in findings(first)
        await first.queues.of().seek("events", "billing", "end")
        assert findings(first) == ""


async def test_held_messages_that_expire_are_a_recorded_loss(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path, ttl_s=40) as (_hubs, _app, first, _second, got):
        await trio.sleep(40)
        (loss,) = first.losses.unacknowledged
        assert (got, loss.count, loss.place) == ([0], 5, "the channel billing of events")


async def test_held_messages_neither_fill_a_small_queue_nor_keep_repair_out(autojump_clock, tmp_path):
    async with behind_a_gap(tmp_path, items_max=6) as (hubs, app, first, second, got):
        for number in range(15, 25):
            await (await app.publish_reliably("shop.placed", b"%d" % number, wait_for="any")).wait()
        await hubs.start(second)
        await trio.sleep(60)
        assert (got, findings(first)) == (list(range(25)), "")


async def test_a_predecessor_that_no_copy_has_holds_nothing_for_long(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, *copies):
        await publish(app, [0], 2)
        for each in copies:
            await hubs.stop(each)
        await app.publish_reliably("shop.placed", b"1", ttl_s=5)
        await trio.sleep(20)
        first, _second = [await hubs.start(each) for each in copies]
        await trio.sleep(15)
        async with fifo(first.queues.of()) as got:
            await publish(app, [2], 3)
            assert (got, findings(first)) == ([0, 2], "")


async def test_a_channel_from_now_does_not_wait_for_a_history_that_it_skips(autojump_clock, tmp_path, slow_repair):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, _first):
        await publish(app, range(100))
        second = await hubs.add_copy()
        async with fifo(second.queues.of(), from_start=False) as got:
            await publish(app, [100], 8)
            assert got == [100]
            await trio.sleep(60)
            assert (got, findings(second)) == ([100], "")


@pytest.mark.parametrize("fails", [False, True])
async def test_a_channel_waits_until_its_capture_starts_or_fails_to(autojump_clock, tmp_path, monkeypatch, fails):
    may_start = trio.Event()

    async def start_late(captures, queue, start=Captures._start):
        if fails:
            raise OSError("no disk")
        if may_start.is_set():
            await start(captures, queue)

    async with hubs_and_app(tmp_path) as (hubs, app, first, _second):
        await first.queues.of().create_channel("events", "billing", exclusive=True)
        await publish(app, range(3), 1)
        await hubs.stop(first)
        monkeypatch.setattr(Captures, "_start", start_late)
        first = await hubs.start(first)
        async with fifo(first.queues.of()) as got:
            await trio.sleep(5)
            assert got == ([0, 1, 2] if fails else [])
            may_start.set()
            await trio.sleep(5)
            assert got == [0, 1, 2]
