"""Other sites stand in for the one that should publish a lost site's retained will."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.daemon.tokens import TokenTable
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.limits_setup import issue
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import open_sites
from tests.node.realm.rights.certificates import bodies


async def go_online(site, **options):
    device = await site.connect(will=("status", b"offline"), will_flags=0x28, **options)
    await device.publish("status", b"online", 1, retain=True)


@asynccontextmanager
async def sites_with_a_device(network, count=3):
    """Yield the site of a device that is online, and then the others in the order of their turns."""
    async with open_sites(count, network=network) as (home, *others):
        await go_online(home)
        await trio.sleep(5)
        yield [home, *sorted(others, key=lambda each: each.node.peer_id)]


async def statuses(sites):
    return [await (await each.subscriber("status")).payloads() for each in sites]


async def test_one_site_stands_in_for_another_that_has_restarted(autojump_clock):
    network = MemoryNetwork()
    async with sites_with_a_device(network, 4) as sites:
        home, *others = sites
        watchers = [await each.subscriber("status") for each in others[1:]]
        async with others[-1].node.subscribe("status") as program:
            isolate(network, home, sites)
            await others[0].restart()
            assert await bodies(program, 90) == [b"offline"]
        assert [await each.payloads() for each in watchers] == [[b"online", b"offline"]] * 2
        assert await statuses(others) == [[b"offline"]] * 3


async def test_a_site_stands_in_for_one_that_is_frozen_while_the_dead_one_is_removed(autojump_clock):
    network = MemoryNetwork()
    async with sites_with_a_device(network) as sites:
        home, frozen, healthy = sites
        await healthy.node.governance().rotate()
        await trio.sleep(10)
        watcher = await healthy.subscriber("status")
        home.node.host.kill()
        isolate(network, frozen, sites, is_noticed=False)
        await healthy.node.governance().remove(home.node.peer_id)
        assert await watcher.payloads(wait_s=30) == [b"online", b"offline"]
        assert await statuses([healthy]) == [[b"offline"]]


@pytest.mark.parametrize("turn", [1, 2], ids=["first site", "stand-in"])
async def test_every_site_reads_online_again_once_a_broken_link_heals(autojump_clock, turn):
    network = MemoryNetwork()
    async with sites_with_a_device(network) as sites:
        watchers = [await each.subscriber("status") for each in sites]
        async with sites[turn].node.subscribe("status") as program:
            isolate(network, sites[0], [sites[turn]])
            assert b"offline" in await bodies(program, 90)
        network.heal()
        await trio.sleep(60)
        assert [(await each.payloads())[-1] for each in watchers] == [b"online"] * 3
        assert await statuses(sites) == [[b"online"]] * 3


@pytest.mark.parametrize("fault", ["restart", "freeze"])
@pytest.mark.parametrize("watched", [2, 3], ids=["its new site", "another site"])
async def test_a_device_that_has_moved_reads_online_although_nobody_stores_its_old_will(autojump_clock, fault, watched):
    network = MemoryNetwork()
    async with sites_with_a_device(network, 4) as sites:
        home, first, new_home, _ = sites
        watcher = await sites[watched].subscriber("status")
        isolate(network, home, sites)
        if fault == "restart":
            await first.restart()
        await trio.sleep(3)
        await go_online(new_home)
        if fault == "freeze":
            isolate(network, first, sites, is_noticed=False)
        await trio.sleep(120)
        assert await watcher.payloads() == [b"online", b"online", b"offline", b"online"]
        assert await statuses(sites[2:]) == [[b"online"]] * 2


async def test_the_status_of_a_device_that_moves_after_its_will_is_not_repeated(autojump_clock):
    network = MemoryNetwork()
    async with sites_with_a_device(network) as sites:
        home, _, new_home = sites
        watcher = await new_home.subscriber("status")
        isolate(network, home, sites)
        with trio.fail_after(120):
            while b"offline" not in await watcher.payloads():
                pass
        await go_online(new_home)
        await trio.sleep(60)
        assert await watcher.payloads() == [b"online"]


async def test_nobody_stands_in_once_the_lost_site_is_back(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.mqtt.federation._TURN_S", 120)
    network = MemoryNetwork()
    async with sites_with_a_device(network) as (home, _, last), last.node.subscribe("status") as program:
        watcher = await last.subscriber("status")
        isolate(network, home, [last])
        await trio.sleep(60)
        assert await watcher.payloads() == [b"online", b"offline"]
        network.heal()
        assert b"offline" not in await bodies(program, 150)


@pytest.mark.parametrize("outage", ["crash", "partition"])
@pytest.mark.parametrize("is_replaced", [False, True], ids=["device is gone", "device has a new token"])
async def test_a_returning_site_undoes_no_will_of_a_device_whose_token_has_ended(
    autojump_clock, tmp_path, outage, is_replaced
):
    network, tokens = MemoryNetwork(), TokenTable(tmp_path / "tokens")
    async with open_sites(2, network=network, tokens=tokens) as sites:
        home, other = sites
        await go_online(home, password=await issue(home, "device", "publish"))
        await trio.sleep(5)
        isolate(network, home, sites)
        if outage == "crash":
            await home.crash()
        await trio.sleep(60)
        assert await statuses([other]) == [[b"offline"]]
        await tokens.revoke("device")
        if outage == "crash":
            await home.start()
        await trio.sleep(5)
        if is_replaced:  # and does not repeat its status
            await home.connect(
                will=("status", b"offline"), will_flags=0x28, password=await issue(home, "new", "publish")
            )
        network.heal()
        await trio.sleep(120)
        assert await statuses(sites) == [[b"online" if is_replaced else b"offline"]] * 2


async def test_a_leaf_ranks_last_although_it_has_not_spoken_since_the_start(autojump_clock):
    async with hub_and_leaves(1, MemoryNetwork()) as (hub, leaf):
        federation, peer = hub.server.site.broker.federation, leaf.node.peer_id
        federation.sites[peer].is_leaf = False
        assert federation._rank(peer) == (True, peer)
