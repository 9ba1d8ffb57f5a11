"""The retained will of a device whose token has expired is published, unless the device goes on with a new one."""

import pytest
import trio

from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.right_set import RightSet
from tests.daemon.mqtt.failover_setup import open_pair
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet

RETAINED, NOT_RETAINED = 0x28, 0x08


@pytest.fixture
def tokens(tmp_path, autojump_clock):
    return TokenTable(tmp_path / "tokens", autojump_clock.current_time)


async def pump_at(site, token, lifetime_s, client_id="pump", *, delay_s=0, flags=RETAINED, status=b"online"):
    _, secret = await site.tokens.create(token, RightSet(["publish:pump.>"]), lifetime_s)
    will = {"will": ("pump/status", "offline"), "will_flags": flags, "will_properties": b"\x18" + delay_s.to_bytes(4)}
    pump = await site.connect(client_id, password=secret, **will, **PERSISTENT)
    if status:
        assert await pump.publish("pump/status", status, 1, retain=True) == 0
    return pump


async def status_at(site):
    return await (await site.subscriber("pump/status")).payloads()


@pytest.mark.parametrize("status", [b"online", b""])
async def test_a_device_goes_offline_a_minute_after_its_token_has_expired(autojump_clock, tokens, status):
    async with open_sites(2, tokens=tokens) as sites:
        await pump_at(sites[0], "pump", 30, status=status)
        await trio.sleep(85)
        assert b"offline" not in await status_at(sites[0])
        await trio.sleep(15)
        assert [await status_at(each) for each in sites] == [[b"offline"]] * 2


async def test_a_status_that_stays_within_its_site_goes_offline_too(autojump_clock, tokens):
    async with open_sites(tokens=tokens, local_topics=("pump/#",)) as (site,):
        await pump_at(site, "pump", 30)
        await trio.sleep(100)
        assert await status_at(site) == [b"offline"]


async def test_a_token_that_expires_during_the_delay_of_a_will_does_not_leave_its_device_online(autojump_clock, tokens):
    async with open_sites(tokens=tokens) as (site,):
        await (await pump_at(site, "pump", 30, delay_s=100)).drop()
        await trio.sleep(170)
        assert await status_at(site) == [b"offline"]


async def test_a_will_that_is_not_retained_is_not_published(autojump_clock, tokens):
    async with open_sites(tokens=tokens) as (site,):
        watcher = await site.subscriber("pump/status")
        await pump_at(site, "pump", 30, flags=NOT_RETAINED)
        assert await watcher.payloads(wait_s=150) == [b"online"]


@pytest.mark.parametrize("status", [b"online", b""])
@pytest.mark.parametrize(
    ("after_s", "client_id", "delay_s", "site"),
    [(3, "pump", 0, 0), (200, "pump", 300, 0), (-10, "pump-2", 0, 0), (3, "pump", 0, 1)],
    ids=["at once", "within the delay", "in time", "elsewhere"],
)
async def test_a_device_that_renews_its_token_stays_online(
    autojump_clock, tokens, after_s, client_id, delay_s, site, status
):
    async with open_sites(site + 1, tokens=tokens) as sites:
        watcher = await sites[0].subscriber("pump/status")
        await pump_at(sites[0], "first", 30, delay_s=delay_s)
        await trio.sleep(30 + after_s)
        await pump_at(sites[site], "second", None, client_id, status=status)
        assert set(await watcher.payloads(wait_s=150)) == {b"online"}


async def test_a_device_that_returns_only_for_a_moment_stays_online(autojump_clock, tokens):
    async with open_sites(tokens=tokens) as (site,):
        await pump_at(site, "first", 30)
        await trio.sleep(33)
        await (await pump_at(site, "second", None, status=b"")).send(packet(0xE0))
        await trio.sleep(100)
        assert await status_at(site) == [b"online"]


async def connect_without_will(site, token, client_id, right="publish:pump.>"):
    _, secret = await site.tokens.create(token, RightSet([right]))
    return await site.connect(client_id, password=secret)


@pytest.mark.parametrize("stays", [False, True])
@pytest.mark.parametrize("after_s", [-200, 3])
async def test_a_device_that_goes_on_under_another_id_without_a_will_stays_online(
    autojump_clock, tokens, after_s, stays
):
    async with open_sites(tokens=tokens) as (site,):
        await pump_at(site, "first", 300)
        await trio.sleep(300 + after_s)
        pump = await connect_without_will(site, "second", "pump-2")
        if not stays:
            await pump.send(packet(0xE0))
        await trio.sleep(300)
        assert await status_at(site) == [b"online"]


async def test_a_device_that_fails_over_without_a_will_stays_online(autojump_clock, tokens):
    async with open_pair(tokens=tokens) as sites:
        await pump_at(sites[0], "first", 30)
        await trio.sleep(33)
        await connect_without_will(sites[1], "second", "pump")
        await trio.sleep(100)
        assert [await status_at(each) for each in sites] == [[b"online"]] * 2


@pytest.mark.parametrize("right", ["publish:pump.>", "publish:{name}.>"])
async def test_other_clients_do_not_keep_a_device_online(autojump_clock, tokens, right):
    async with open_sites(tokens=tokens) as (site,):
        secrets = {
            name: (await tokens.create(name, RightSet([right]), 30 if name == "pump" else None))[1]
            for name in ("known", "pump", "valve")
        }
        await site.connect("known", password=secrets["known"])
        pump = await site.connect(
            "pump", password=secrets["pump"], will=("pump/status", "offline"), will_flags=RETAINED
        )
        await pump.publish("pump/status", b"online", 1, retain=True)
        await trio.sleep(33)
        await site.connect("known", password=secrets["known"])
        valve_will = "valve/status" if "{name}" in right else "pump/valve"
        await site.connect("valve", password=secrets["valve"], will=(valve_will, "offline"))
        await connect_without_will(site, "backend", "backend", "publish")
        await connect_without_will(site, "meter", "meter", "publish:{name}.>")
        await trio.sleep(100)
        assert await status_at(site) == [b"offline"]


async def test_a_later_value_is_not_replaced(autojump_clock, tokens):
    async with open_sites(tokens=tokens) as (site,):
        await pump_at(site, "pump", 30)
        await trio.sleep(40)
        await (await site.connect()).publish("pump/status", b"in repair", 1, retain=True)
        await trio.sleep(100)
        assert await status_at(site) == [b"in repair"]


@pytest.mark.parametrize("revoked_at_s", [20, 40])
async def test_a_revoked_token_publishes_nothing(autojump_clock, tokens, revoked_at_s):
    async with open_sites(tokens=tokens) as (site,):
        await pump_at(site, "pump", 30)
        await trio.sleep(revoked_at_s)
        await tokens.revoke("pump")
        await tokens.create("pump", RightSet(["publish:pump.>"]), 10)
        await trio.sleep(150)
        assert await status_at(site) == [b"online"]
