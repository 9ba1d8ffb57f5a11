"""A message that two filters of a client match comes once, or once for each identifier if the client is listed."""

import pytest

from tests.daemon.mqtt.world import PERSISTENT, open_sites

ONE_COPY, TWO_COPIES = [[1, 2]], [[1], [2]]


async def overlapping(site, client_id, **options):
    client = await site.connect(client_id, **options)
    for number, text in ((1, "home/#"), (2, "home/+/temp")):
        await client.subscribe(text, 2, bytes([0x0B, number]))
    return client


async def identifiers_of(client):
    return sorted(sorted(each.properties[1::2]) for each in await client.messages())


@pytest.mark.parametrize(
    ("client_id", "settings", "copies"),
    [
        ("nodered5f3a9c01d2e47b68", {}, TWO_COPIES),
        ("door-service", {}, ONE_COPY),
        ("nodered5f3a9c01d2e47b68", {"separate_copies_for": ()}, ONE_COPY),
        ("flows[1]-hall", {"separate_copies_for": ("other", "flows[1]*")}, TWO_COPIES),
        ("flows1", {"separate_copies_for": ("flows?",)}, ONE_COPY),
    ],
)
async def test_only_listed_clients_get_a_copy_for_each_identifier(autojump_clock, client_id, settings, copies):
    async with open_sites(**settings) as (site,):
        client, sensor = await overlapping(site, client_id), await site.connect()
        for qos in (0, 1, 2):
            await sensor.publish("home/hall/temp", b"21", qos)
            assert await identifiers_of(client) == copies


async def test_a_listed_client_without_identifiers_gets_one_copy(autojump_clock):
    async with open_sites() as (site,):
        flows = await site.subscriber("home/#", "nodered1", version=4)
        await flows.subscribe("home/+/temp")
        await (await site.connect()).publish("home/hall/temp", b"21", 1)
        assert await flows.payloads() == [b"21"]


@pytest.mark.parametrize("size_bytes", [2, 5_000])
async def test_both_copies_from_another_site_outlast_a_restart(autojump_clock, size_bytes):
    async with open_sites(2) as (here, there):
        await (await overlapping(here, "nodered1", **PERSISTENT)).drop()
        await (await there.connect()).publish("home/hall/temp", bytes(size_bytes), 1)
        await here.restart()
        got = await (await here.connect("nodered1", **PERSISTENT)).messages(wait_s=5)
        assert sorted((each.properties[1], len(each.payload)) for each in got) == [(1, size_bytes), (2, size_bytes)]


async def test_a_returning_client_gets_both_copies_of_only_the_latest_value(autojump_clock):
    async with open_sites() as (site,):
        await (await overlapping(site, "nodered1", **PERSISTENT)).drop()
        sensor = await site.connect()
        for body in (b"20", b"21"):
            await sensor.publish("home/hall/temp", body, retain=True)
        got = await (await site.connect("nodered1", **PERSISTENT)).messages()
        assert sorted((each.properties[1], each.payload) for each in got) == [(1, b"21"), (2, b"21")]


@pytest.mark.parametrize("client_id", ["service", "nodered-hall"])
async def test_a_client_that_returns_with_new_identifiers_ends_with_the_latest_value(autojump_clock, client_id):
    async with open_sites() as (site,):
        flows, device = await site.subscriber("jobs", client_id, options=1, **PERSISTENT), await site.connect()
        await flows.subscribe("valve", 1, b"\x0b\x01")
        await flows.drop()
        for _ in range(30):
            await device.publish("jobs", b"job", 1)
        await device.publish("valve", b"open", retain=True)
        flows = await site.connect(client_id, clean=False, properties=PERSISTENT["properties"] + b"\x21\0\x14")
        await flows.subscribe("valve", 1, b"\x0b\x02")
        await device.publish("valve", b"closed", retain=True)
        assert [each.payload for each in await flows.messages() if each.topic == "valve"][-1] == b"closed"
