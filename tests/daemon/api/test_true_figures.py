"""The monitor's figures and findings agree with what the node holds."""

import pytest
import trio

from dep2p import NoPeersSubscribedError
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.monitor.live_topics import live_topics
from dep2p.daemon.api.monitor.service import INTERVAL_S, NodeMonitor
from tests.daemon.api.monitor_setup import reading_costs_nothing, watched

__all__ = ["reading_costs_nothing"]


async def findings(control):
    return {each.kind: each.text for each in (await NodeMonitor(control).view(MonitorQuery())).attention}


async def test_each_channel_is_judged_by_itself(autojump_clock):
    async with watched() as (ann, _, control):
        await ann.queues.create("jobs")
        await ann.queues.create_channel("jobs", "busy")
        await ann.queues.publish_many("jobs", [b"x"] * 30)
        await ann.queues.create_channel("jobs", "held")
        await ann.queues.pause("jobs", "held")
        unattended = {"no_consumer": "Messages are waiting without a consumer in jobs (channel busy)"}
        assert await findings(control) == unattended
        await ann.queues.publish("jobs", b"x")
        paused = {"paused": "Delivery is paused while messages are waiting in jobs (channel held)"}
        assert await findings(control) == unattended | paused
        await ann.queues.pause_all("jobs")
        assert await findings(control) == {"paused": "Delivery is paused while messages are waiting in jobs"}


@pytest.mark.parametrize("is_cached", [True, False])
@pytest.mark.parametrize("exclusive", [False, True])
async def test_a_paused_channel_counts_only_what_its_filter_matches(autojump_clock, exclusive, is_cached):
    async def counts():
        table = (await NodeMonitor(control).view(MonitorQuery(table="channels"))).table
        (stats,) = await ann.queues.stats("jobs")
        return {table.rows[0].waiting, (await ann.queues.info("jobs")).channel("eu").ready, stats.ready, stats.lag}

    async with watched() as (ann, _, control):
        if not is_cached:
            await ann.queues.listing()
            ann.queue_store.engine.registry.cache.bytes_max = 1
        await ann.queues.create("jobs")
        await ann.queues.create_channel("jobs", "eu", filter="tag = eu", exclusive=exclusive)
        await ann.queues.pause("jobs", "eu")
        await ann.queues.publish_many("jobs", [b"x"] * 600)
        assert await counts() == {0} and not await findings(control)
        for _ in range(3):
            await ann.queues.publish("jobs", b"x", tags=["eu"])
            await ann.queues.publish("jobs", b"x", tags=["us"])
        assert await counts() == {3} and list(await findings(control)) == ["paused"]
        await ann.queues.resume("jobs", "eu")
        assert await counts() == {3}
        await ann.queues.pause("jobs", "eu")
        await ann.queues.publish_many("jobs", [b"x"] * 5)
        assert await ann.queues.empty("jobs", "eu") == 3
        assert await counts() == {0}


async def test_every_viewer_sees_every_burst(autojump_clock):
    async def watch(rates, delay_s):
        await trio.sleep(delay_s)
        while True:
            rates.append((await monitor.view(MonitorQuery(table="queues"))).table.rows[0].in_per_s or 0)
            await trio.sleep(INTERVAL_S)

    async with watched() as (ann, _, control), trio.open_nursery() as nursery:
        await ann.queues.create("jobs")
        monitor, seen = NodeMonitor(control), [[], [], []]
        query = MonitorQuery(table="channels", subject="jobs", realm="", history=True)
        await monitor.view(query)
        for rates, delay_s in zip(seen, (0.3, 1.0, 1.5), strict=True):
            nursery.start_soon(watch, rates, delay_s)
        await trio.sleep(4.1)
        for _ in range(8):
            await ann.queues.publish_many("jobs", [b"x"] * 100)
            await trio.sleep(4.45)
        await trio.sleep(4)
        for rates in (*seen, (await monitor.view(query)).history["in_per_s"]):
            assert [round(each) for each in rates if each] == [50] * 8
        nursery.cancel_scope.cancel()


async def test_a_viewer_sees_the_publishes_of_its_own_node(autojump_clock):
    async with watched() as (ann, _, _):
        async with live_topics(ann, None, "sensors.>") as next_report:
            await next_report()
            await ann.publish("sensors.hall", b"21")
            assert [(each.topic, each.data) for each in (await next_report()).topics] == [("sensors.hall", b"21")]
        with pytest.raises(NoPeersSubscribedError):
            await ann.publish("sensors.hall", b"22")
