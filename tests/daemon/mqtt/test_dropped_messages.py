"""An acknowledged message that the broker drops stays in `dep2p losses`, and nothing else does."""

import pytest
import trio

from dep2p.daemon.tokens import TokenTable
from tests.daemon.mqtt.limits_setup import issue
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites, packet
from tests.node.delivery.log.log_setup import in_a_fleet, no_room_for_losses

EXPIRES_SOON, TAKES_64_BYTES = b"\x11" + (10).to_bytes(4), b"\x27" + (64).to_bytes(4)


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    ("text", "properties", "cause"),
    [("a", EXPIRES_SOON, "expired"), ("a", TAKES_64_BYTES, "packet size"), ("$share/w/a", b"", "last client left")],
    ids=["expiry", "size", "jobs"],
)
async def test_a_drop_is_recorded_once_with_its_cause(autojump_clock, text, properties, cause, qos):
    async with open_sites() as (site,):
        reader = await site.subscriber(text, "reader", properties=properties)
        await (await site.connect()).publish("a", bytes(100), qos)
        await reader.drop()
        await trio.sleep(15)
        await site.restart()
        await trio.sleep(5)
        assert [(each.count, cause in each.cause) for each in site.node.losses.unacknowledged] == [(1, True)] * qos


async def test_a_job_that_passes_to_another_worker_and_a_clean_end_are_no_loss(autojump_clock):
    async with open_sites() as (site,):
        first, watcher = await site.subscriber("$share/w/a", "one", properties=EXPIRES_SOON), await site.subscriber("a")
        await (await site.connect()).publish("a", b"job", 1)
        second = await site.subscriber("$share/w/a", "two", **PERSISTENT)
        for each in (watcher, second, first):
            await each.drop()
        await trio.sleep(15)
        assert await (await site.connect("two", **PERSISTENT)).payloads() == [b"job"]
        assert not site.node.losses.unacknowledged


async def lost_at(site):
    await trio.sleep(15)
    return [each.count for each in site.node.losses.unacknowledged]


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_message_that_its_client_refuses_is_a_loss(autojump_clock, qos):
    async with open_sites() as (site,):
        reader = await site.subscriber("a", "reader", **PERSISTENT)
        await (await site.connect()).publish("a", b"x", qos)
        (message,) = await reader.messages(ack=False)
        await reader.send(packet(0x30 + 16 * qos, message.packet_id + b"\x87"))
        assert await lost_at(site) == [1]


@pytest.mark.parametrize("options", [{}, PERSISTENT], ids=["clean end", "clean start"])
async def test_a_job_of_qos_2_that_ends_with_its_worker_is_a_loss(autojump_clock, options):
    async with open_sites() as (site,):
        first = await site.subscriber("$share/w/a", "one", **options)
        await (await site.connect()).publish("a", b"job", 2)
        second = await site.subscriber("$share/w/a", "two")
        await first.drop()
        await site.connect("one")
        assert await second.payloads() == []  # MQTT forbids that another worker gets it
        assert await lost_at(site) == [1]


async def test_a_message_that_expired_before_its_session_is_no_loss(autojump_clock, caplog):
    async with open_sites() as (site,):
        await (await site.subscriber("a", "reader", properties=EXPIRES_SOON)).drop()
        for life_s in (2, 3, 100):
            await (await site.connect()).publish("a", b"x", 1, properties=b"\x02" + life_s.to_bytes(4))
        assert await lost_at(site) == [1]
        assert site.server.counts["messages_expired"] == 2
        assert "the MQTT client 'reader' has ended; messages lost: 1" in caplog.text


async def test_what_waited_for_a_client_that_returns_with_another_token_is_a_loss(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        old, new = [await issue(site, name, "subscribe") for name in ("old", "new")]
        await (await site.subscriber("a", "device", password=old, **PERSISTENT)).drop()
        await (await site.connect()).publish("a", b"x", 1)
        await site.tokens.revoke("old")
        assert await (await site.connect("device", password=new, **PERSISTENT)).payloads() == []
        assert await lost_at(site) == [1]


@in_a_fleet
async def test_a_drop_on_a_full_disk_outlives_a_restart(fleet):
    with no_room_for_losses():
        async with fleet.running("site") as node, Site(node).running() as before:
            await before.subscriber("a", properties=TAKES_64_BYTES)
            await (await before.connect()).publish("a", bytes(100), 1)
            assert await lost_at(before) == [1]
    for _ in range(2):
        async with fleet.running("site") as node:
            site = Site(node)
            site.store = before.store
            async with site.running():
                assert await lost_at(site) == [1]
