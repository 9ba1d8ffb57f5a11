"""A retention that nobody has chosen waits for a durable name, though not for ever. A chosen one does not."""

import pytest
import trio

from dep2p import CaughtUp
from dep2p.protocols.queues import capturing
from dep2p.protocols.queues.aging import retention
from dep2p.testing import MemoryRealm

WEEK_S, MONTH_S = 70.0, 300.0


@pytest.fixture(autouse=True)
def short_days(monkeypatch):
    monkeypatch.setattr(capturing, "_RETENTION_S", WEEK_S)
    monkeypatch.setattr(retention, "_AWAITED_S", MONTH_S)


async def read(client, topic="events.>", name="archive"):
    got = []
    async with client.subscribe(topic, durable=name, caught_up=True) as items:
        async for item in items:
            if isinstance(item, CaughtUp):
                return got
            got.append(item.body)


async def leave_one_unread(client, **options):
    queues = client.queues.of("test")
    await queues.create("events", {"capture": "events.>", **options})
    assert await read(client) == await read(client, "events.quiet", "other") == []
    await (await client.publish_reliably("events.a", b"unread")).wait()
    return queues


async def is_warned(client):
    return any("about to remove" in each.text for each in (await client.admin.monitor()).attention)


async def test_it_waits_through_a_restart_and_only_until_the_name_has_read(autojump_clock, tmp_path):
    realm = MemoryRealm()
    async with realm.client(data_dir=tmp_path) as client:
        await leave_one_unread(client)
        await trio.sleep(1.5 * WEEK_S)
        assert not await is_warned(client)
    async with realm.client(data_dir=tmp_path) as client:
        queues = client.queues.of("test")
        await queues.create("events", {"capture": "events.>"})
        await trio.sleep(WEEK_S)
        assert await read(client) == [b"unread"]
        await trio.sleep(20)
        assert (await queues.info("events")).kept == 0


async def test_an_abandoned_name_is_reported_and_then_passed(autojump_clock):
    async with MemoryRealm().client() as client:
        queues = await leave_one_unread(client)
        await trio.sleep(0.9 * MONTH_S)
        assert await is_warned(client) and (await queues.info("events")).kept == 1
        await trio.sleep(0.2 * MONTH_S)
        assert (await queues.info("events")).kept == 0


@pytest.mark.parametrize("way", ["create", "create again", "set_retention"])
async def test_a_chosen_retention_holds_even_at_the_value_of_the_default(autojump_clock, tmp_path, way):
    realm = MemoryRealm()
    async with realm.client(data_dir=tmp_path) as client:
        queues = await leave_one_unread(client, **({"retention_s": WEEK_S} if way == "create" else {}))
        if way == "create again":
            await queues.create("events", {"capture": "events.>", "retention_s": WEEK_S})
        elif way == "set_retention":
            await queues.set_retention("events", retention_s=WEEK_S)
    async with realm.client(data_dir=tmp_path) as client:
        await trio.sleep(1.2 * WEEK_S)
        assert (await client.queues.of("test").info("events")).kept == 0


async def test_a_longer_retention_that_was_set_later_holds(autojump_clock):
    async with MemoryRealm().client() as client:
        queues = await leave_one_unread(client)
        await queues.set_retention("events", retention_s=3 * MONTH_S)
        await trio.sleep(2 * MONTH_S)
        assert await read(client) == [b"unread"]
