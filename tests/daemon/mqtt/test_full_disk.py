"""On a full disk readers drain their backlogs, and no sender is told that a message is kept."""

import pytest
import trio

from dep2p.errors import StoreFullError
from tests.daemon.mqtt.world import PERSISTENT, open_sites


def fill_disk(site, monkeypatch):
    commit = site.store.commit

    def without_room(batch):
        if batch.appends:
            raise StoreFullError("no room")
        commit(batch)

    monkeypatch.setattr(site.store, "commit", without_room)


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_reader_drains_while_senders_wait_or_are_refused(autojump_clock, monkeypatch, qos):
    async with open_sites() as (site,):
        for name in ("reader", "sleeper"):
            await (await site.subscriber("a", name, **PERSISTENT)).drop()
        writer = await site.connect()
        assert await writer.publish("a", b"kept", qos) == 0
        fill_disk(site, monkeypatch)
        assert await writer.publish("a", b"waits", qos) is None
        assert await (await site.connect()).publish("a", b"refused", qos) == 0x97
        assert await (await site.connect(version=4)).publish("a", b"refused", qos) is None
        reader = await site.subscriber("a", "reader", **PERSISTENT)
        assert await reader.payloads() == [b"kept", b"waits"]
        assert await reader.publish("unstored", b"x", qos) == 0
        assert await writer.read(4, 5, wait_s=5) is None
        monkeypatch.undo()
        assert await writer.read(4, 5, wait_s=5)
        await site.restart()
        assert await (await site.connect("reader", **PERSISTENT)).payloads() == []
        assert await (await site.connect("sleeper", **PERSISTENT)).payloads() == [b"kept", b"waits"]


async def test_a_crash_on_a_full_disk_makes_no_resent_message_a_duplicate(autojump_clock, monkeypatch):
    async with open_sites(2) as (site, other):
        await (await site.subscriber("a", "reader", **PERSISTENT)).drop()
        fill_disk(site, monkeypatch)
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"near", 2) is None
        assert await (await other.connect()).publish("a", b"far", 2) == 0
        await trio.sleep(3)
        await site.crash()
        monkeypatch.undo()
        await site.start()
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"near", 2) == 0
        assert sorted(await (await site.connect("reader", **PERSISTENT)).payloads(wait_s=60)) == [b"far", b"near"]
