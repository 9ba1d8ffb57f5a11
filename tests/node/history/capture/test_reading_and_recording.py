"""A channel that reads a capture's history does not stop the recording."""

import pytest
import trio

from dep2p.protocols.capture.disk_budget import DiskBudget
from dep2p.protocols.queues.capturing import unfinished_bounds
from dep2p.protocols.queues.options import QueueOptions
from tests.node.history.capture.capture_setup import numbered
from tests.node.history.capture.long_history_setup import disk, hubs, photos, send
from tests.node.history.capture.reading_and_recording_setup import warnings
from tests.node.history.capture.repair_setup import add_copy, network, stored

__all__ = ["disk", "hubs", "network"]


@pytest.mark.parametrize("bound", ["items_max", "bytes_max"])
@pytest.mark.parametrize("is_own", [False, True])
async def test_history_fills_only_the_queues_own_bound_also_after_the_setting_has_gone(
    autojump_clock, hubs, bound, is_own
):
    async with hubs.run() as hub:
        await hub.queues.create("another")
        if not is_own:
            hub.queue_store.engine.defaults = QueueOptions(**{bound: 5})
        await add_copy(hub, retention_items=99, retention_bytes=99, **({bound: 5} if is_own else {}))
        assert getattr((await hub.queues.of().info("readings")).options, bound) == 5
        await send(hub, numbered(0, 9))
    async with hubs.run() as hub:
        await hub.queues.of().create_channel("readings", "look")
        await hub.publish("sensors.a", b"9")
        await trio.sleep(1)
        assert await stored(hub) == numbered(0, 9 if is_own else 10)


def test_a_week_does_not_fill_the_default_bounds():
    assert min(unfinished_bounds(QueueOptions(capture="a", retention_s=1), b"", has_blocks=True)) > 1 << 60


async def test_a_forgotten_channel_is_named_in_time_and_its_deletion_makes_room(autojump_clock, hubs, disk):
    async with hubs.run() as hub:
        await add_copy(hub)
        await hub.queues.of().create_channel("readings", "forgotten")
        await send(hub, photos(30))
        assert not warnings(hub)
        await send(hub, photos(60)[30:])
        assert "The channel forgotten holds" in warnings(hub)
    disk.others = 200_000
    async with hubs.run() as hub:
        await trio.sleep(3)
        assert len(await stored(hub)) == 60
        await hub.queues.of().delete_channel("readings", "forgotten")
        await trio.sleep(9)
        assert (await stored(hub), warnings(hub)) == (photos(60)[8:], "")


def test_refusals_that_go_on_cost_history_only_once():
    budget, given_up = DiskBudget(), []
    for _ in range(3):
        budget.stopped()
        given_up.append(budget.excess(grown_bytes=0, stored_bytes=1 << 30, free_bytes=0, disk_bytes=1 << 31))
        budget.freed(given_up[-1])
    assert given_up == [4 << 20, 0, 0]
