"""The lag of a durable name whose program does not run."""

import re

import pytest
import trio

from dep2p.pubsub.capture import durable_names
from tests.pubsub.capture.test_clients import two_clients


@pytest.mark.long_except("retention_s-2", "ttl_s-100", "retention_items-2", "retention_bytes-2", "retention_bytes-100")
@pytest.mark.parametrize("counted_max", [2, 100])
@pytest.mark.parametrize(
    "bound", [{"retention_s": 100}, {"ttl_s": 100}, {"retention_items": 10}, {"retention_bytes": 1_000}], ids=",".join
)
async def test_it_is_in_the_metrics_and_a_finding_only_near_a_bound(autojump_clock, monkeypatch, bound, counted_max):
    monkeypatch.setattr(durable_names, "_COUNTED_MAX", counted_max)

    async def metric(name):
        found = re.findall(rf'^dep2p_durable_{name}{{.*reader="(\w+)".* (.+)$', await hub.admin.metrics(), re.M)
        return {reader: float(value) for reader, value in found}

    async def findings():
        return [each.text for each in (await hub.admin.monitor()).attention if "durable" in each.text]

    async def publish(topic, count):
        for _ in range(count):
            await hub.publish_reliably(topic, bytes(100))
        await trio.sleep(45)

    async with two_clients() as (hub, other):
        await hub.queues.of("team").create("events", {"capture": "shop.>", **bound})
        for name, topic in (("all", "shop.>"), ("placed", "shop.placed"), ("quiet", "shop.closed")):
            async with other.subscribe(topic, durable=name):
                await trio.sleep(1)
        await publish("shop.placed", 2)
        assert await metric("lag") == {"all": 2, "placed": 2, "quiet": 0}
        assert await metric("oldest_seconds") == pytest.approx({"all": 45, "placed": 45, "quiet": 0}, abs=6)
        assert not await findings()
        await publish("shop.paid", 7)
        (text,) = await findings()
        assert "'all' on events" in text and "'placed' on events" in text and "quiet" not in text
        await hub.queues.of("team").reset_durable("events", "all", "end")
        await hub.queues.of("team").delete_durable("events", "placed")
        await trio.sleep(15)
        assert not await findings()
