"""A device with a topic of its own costs the same, however many others there are."""

from unittest.mock import patch

import trio

from dep2p.daemon.mqtt.realm_subscriptions import RealmSubscriptions
from tests.daemon.mqtt.world import open_sites


async def test_a_filter_that_an_announced_pattern_covers_is_not_announced_again(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.daemon.mqtt.cover._NAMES_MAX", 4)
    monkeypatch.setattr("dep2p.daemon.mqtt.cover._LISTED_MAX", 32)
    async with open_sites(2) as (here, there):
        fleet = await here.connect()
        for number in range(60):
            await fleet.subscribe(f"dev/{number}/cmd")
        await trio.sleep(12)
        with patch.object(
            RealmSubscriptions, "_changed", autospec=True, side_effect=RealmSubscriptions._changed
        ) as changed:
            device = await here.subscriber("dev/new/cmd")
        assert not changed.called
        await (await there.connect()).publish("dev/new/cmd", b"hello", 1)
        assert await device.payloads() == [b"hello"]
