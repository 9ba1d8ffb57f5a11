"""The lag of a durable name whose program does not run."""

import re

import pytest
import trio

from dep2p.cli.commands.top.text import cell_text
from dep2p.control.monitor import MonitorQuery
from dep2p.node.history.capture.positions import durable_names
from tests.node.history.capture.clients_setup import two_clients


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


async def test_a_partial_count_is_marked_and_never_looks_up_to_date(autojump_clock, monkeypatch):
    monkeypatch.setattr(durable_names, "_COUNTED_MAX", 2)
    async with two_clients() as (hub, other):
        await hub.queues.of("team").create("events", {"capture": "shop.>"})
        for name in ("placed", "closed"):
            async with other.subscribe(f"shop.{name}", durable=name):
                await trio.sleep(1)
        for topic in ["shop.placed"] * 3 + ["shop.paid"] * 3:
            await hub.publish_reliably(topic, b"")
        await trio.sleep(45)
        metrics = re.findall(r'^dep2p_durable_(lag\w*){.*reader="(\w+)".* (.+)$', await hub.admin.metrics(), re.M)
        assert {(name, reader): float(value) for name, reader, value in metrics} == {
            ("lag", "placed"): 1,
            ("lag_partial", "placed"): 1,
            ("lag", "closed"): 0,  # the search for its oldest message has found none
            ("lag_partial", "closed"): 0,
        }
        for name, wanted in [
            ("readers", {"placed": ["behind", "1+"], "closed": ["up to date", "0"]}),
            ("captures", {"events": ["1+"]}),
        ]:
            table = (await hub.admin.monitor(MonitorQuery(table=name))).table
            columns = [each for each in table.columns if each.field in ("state", "lag")]
            assert {row.name: [cell_text(row, each) for each in columns] for row in table.rows} == wanted


async def test_a_partial_count_of_zero_without_a_search_may_be_behind(autojump_clock, monkeypatch):
    monkeypatch.setattr(durable_names, "_COUNTED_MAX", 2)
    monkeypatch.setattr("dep2p.node.history.capture.positions.durable_lags._SEARCH_PAGES", 0)
    async with two_clients() as (hub, other):
        await hub.queues.of("team").create("events", {"capture": "shop.>"})
        async with other.subscribe("shop.placed", durable="placed"):
            await trio.sleep(1)
        for topic in ["shop.placed"] + ["shop.paid"] * 3:
            await hub.publish_reliably(topic, b"")
        await trio.sleep(45)
        (row,) = (await hub.admin.monitor(MonitorQuery(table="readers"))).table.rows
        assert (row.state, row.lag, row.lag_is_partial) == ("may be behind", 0, True)
