"""Setting the clock of a running daemon makes no absence longer or shorter, and a late start hides no loss."""

from types import SimpleNamespace

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.cloud import StandInCloud
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, open_sites

SEASON_S = 90 * 86_400
YEAR_S = 365 * 86_400
FOR_A_DAY = b"\2" + (86_400).to_bytes(4)


@pytest.fixture
def machine(monkeypatch):
    made = SimpleNamespace(booted_s=1_800_000_000, time=lambda: made.booted_s + trio.current_time())
    monkeypatch.setattr("dep2p.storage.wall_clock.time", made)
    monkeypatch.setattr("dep2p.storage.wall_clock.boot_s", trio.current_time)
    return made


@pytest.mark.parametrize("step_s", [SEASON_S, -SEASON_S])
@pytest.mark.parametrize(("away_s", "kept"), [(100, [b"1"]), (250, [])])
async def test_a_session_lasts_as_long_as_it_would_have(autojump_clock, machine, step_s, away_s, kept):
    async with open_sites(session_expiry_max_s=200) as (site,):
        await (await site.subscriber("a", "r", **PERSISTENT)).drop()
        await (await site.connect()).publish("a", b"1", 1)
        machine.booted_s += step_s
        await trio.sleep(away_s)
        await site.restart()
        assert await (await site.connect("r", **PERSISTENT)).payloads() == kept


async def test_time_switched_off_ends_a_session_but_a_bridge_keeps_fresh_readings(autojump_clock, machine):
    settings = {"bridge": "cloud.invalid:1", "bridge_tls": False, "bridge_out": ("a",)}
    cloud = StandInCloud()
    cloud.login_code = 0x88
    async with cloud.running(), open_sites(**settings) as (site,):
        await (await site.subscriber("a", "r", **PERSISTENT)).drop()
        await trio.sleep(5)
        await site.restart()
        await (await site.connect()).publish("a", b"1", 1)
        machine.booted_s += SEASON_S
        await trio.sleep(100)
        cloud.login_code = 0
        await trio.sleep(40)
        assert cloud.payloads == [b"1"]
        assert not (await site.connect("r", **PERSISTENT)).has_session


async def test_a_site_that_is_cut_off_is_not_forgotten(autojump_clock, machine):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as (site, other):
        await other.subscriber("a", "r", **PERSISTENT)
        isolate(network, site, [site, other])
        known = site.server.site.broker.federation.sites[other.node.peer_id]
        with trio.fail_after(900):
            while known.is_up:  # noqa: ASYNC110
                await trio.sleep(5)
        machine.booted_s += SEASON_S
        await trio.sleep(70)
        assert site.server.site.broker.federation.sites.get(other.node.peer_id) is known


async def test_a_message_that_expires_only_by_the_correction_is_a_loss(autojump_clock, machine):
    async with open_sites() as (site,):
        await (await site.subscriber("a", "r", **PERSISTENT)).drop()
        for expiry_s in (10, 3_600, 2 * SEASON_S):
            await (await site.connect()).publish("a", b"1", 1, properties=b"\2" + expiry_s.to_bytes(4))
        machine.booted_s += SEASON_S
        await trio.sleep(100)
        assert [(each.count, "clock" in each.cause) for each in site.node.losses.unacknowledged] == [(1, True)]


async def boot(site, machine, step_s):
    await trio.sleep(2)
    await site.crash()
    machine.booted_s += step_s
    await site.start()
    await trio.sleep(10)


@pytest.mark.parametrize("correction_s", [-YEAR_S, 0])
async def test_a_boot_a_year_ahead_keeps_a_bridges_backlog_for_replay(autojump_clock, machine, correction_s):
    settings = {"bridge": "cloud.invalid:1", "bridge_tls": False, "bridge_out": ("a",)}
    cloud, readings = StandInCloud(), [b"%d" % number * (1 + number % 2 * 600) for number in range(120)]
    cloud.login_code = 0x88
    async with cloud.running(), open_sites(**settings) as (site,):
        await (await site.subscriber("a", "shares-the-payloads", **PERSISTENT)).drop()
        await boot(site, machine, 0)
        sensor = await site.connect()
        for number, reading in enumerate(readings):
            await sensor.publish("a", reading, 1, properties=b"" if number % 3 else FOR_A_DAY)
        await boot(site, machine, YEAR_S)
        cloud.login_code = 0
        await boot(site, machine, correction_s)
        assert (cloud.payloads, site.server.outbox.failed_count) == ([], 120)
        assert await site.server.outbox.replay(None, None) == 120
        await trio.sleep(10)
        assert cloud.payloads == readings
        assert sum(each.count for each in site.node.losses.unacknowledged) == 120, "only those of the other session"


@pytest.mark.parametrize(("off_s", "lost"), [(YEAR_S, 2), (10 * 86_400, 1), (90_000, 0)])
async def test_what_a_late_start_takes_from_a_session_is_a_loss(autojump_clock, machine, off_s, lost):
    async with open_sites() as (site,):
        await (await site.subscriber("a", "r", **{**PERSISTENT, "properties": b"\x11" + SEASON_S.to_bytes(4)})).drop()
        for properties in (b"", FOR_A_DAY):
            await (await site.connect()).publish("a", b"1", 1, properties=properties)
        await boot(site, machine, off_s)
        assert sum(each.count for each in site.node.losses.unacknowledged) == lost
