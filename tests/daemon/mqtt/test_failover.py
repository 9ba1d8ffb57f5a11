"""A client that uses either of two sites."""

import pytest
import trio

from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.right_set import ALL_RIGHTS
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.failover_setup import open_pair, users
from tests.daemon.mqtt.leaves_setup import hub_and_leaves, updated_sites
from tests.daemon.mqtt.logins_setup import HA, PLUG, password_line
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, Site
from tests.node.realm.rights.certificates import certify

__all__ = ["users"]


@pytest.mark.parametrize("fault", ["none", "partition", "crash"])
async def test_a_client_that_returns_gets_no_command_twice(autojump_clock, fault):
    network = MemoryNetwork()
    async with open_pair(network) as (one, other):
        await one.subscriber("set", "door", **PERSISTENT)
        if fault == "partition":
            isolate(network, one, [other])
        elif fault == "crash":
            await one.crash()
        away = await other.subscriber("set", "door", **PERSISTENT)
        await (await other.connect()).publish("set", b"unlock", 2)
        assert await away.payloads() == [b"unlock"]
        network.heal()
        if fault == "crash":
            await one.start()
        await trio.sleep(120)
        assert await away.publish("still connected", b"", 1) == 0
        back = await one.subscriber("set", "door", **PERSISTENT)
        assert (back.has_session, await back.payloads(), await away.end_reason()) == (0, [], 0x8E)


@pytest.mark.parametrize(("login", "is_named", "is_ended"), [(0, True, True), (1, True, False), (0, False, False)])
async def test_only_the_same_login_at_a_named_site_ends_a_connection(
    autojump_clock, tmp_path, login, is_named, is_ended
):
    tokens = TokenTable(tmp_path / "tokens.json")
    secrets = [(await tokens.create(name, ALL_RIGHTS))[1] for name in ("door", "guest")]
    async with open_pair(tokens=tokens, is_mutual=is_named) as (one, other):
        watcher = await other.subscriber("status")
        first = await one.connect("door", password=secrets[0], will=("status", b"offline"))
        await trio.sleep(1)
        await other.connect("door", password=secrets[login])
        assert bool(await first.read(14, wait_s=5)) == is_ended
        assert await watcher.payloads() == []


async def test_an_abandoned_connect_does_not_make_a_client_skip_its_subscriptions(autojump_clock):
    async with open_pair() as (one, other):
        await other.subscriber("set", "door", **PERSISTENT)
        await one.connect("door", **PERSISTENT)
        await trio.sleep(5)
        assert [(await one.subscriber("set", "door", **PERSISTENT)).has_session for _ in range(2)] == [0, 1]


@pytest.mark.parametrize("difference", [None, "user", "anonymous", "prefix", "rights"])
async def test_the_same_user_needs_no_setting(autojump_clock, users, difference):
    async with (
        open_nodes(2) as nodes,
        Site(nodes[0], **users).running() as one,
        Site(nodes[1], prefix="barn/" * (difference == "prefix"), **users).running() as other,
    ):
        if difference == "rights":
            certify(nodes[1], "subscribe:barn.>", at=nodes)
        logins = {"user": (HA, PLUG), "anonymous": ({}, {})}.get(difference, (HA, HA))
        first = await one.connect("door", **logins[0])
        await trio.sleep(5)
        await other.connect("door", **logins[1])
        assert bool(await first.read(14, wait_s=5)) == (difference is None)


async def test_a_user_moves_between_leaves_through_their_hub(autojump_clock, users):
    async with hub_and_leaves(2, MemoryNetwork(), **users) as (hub, one, other):
        client = await one.connect("door", **HA, **PERSISTENT)
        for site in (other, hub, one, other):
            await trio.sleep(1)
            before, client = client, await site.connect("door", **HA, **PERSISTENT)
            assert (client.has_session, await before.end_reason()) == (0, 0x8E)
        assert updated_sites(one) == [hub.node.peer_id]


async def test_a_user_of_the_same_name_and_another_password_ends_no_session(autojump_clock, tmp_path, users, caplog):
    caplog.set_level("INFO", "dep2p")
    (tmp_path / "south").write_text(password_line("ha", "south"))
    async with (
        open_nodes(2) as nodes,
        Site(nodes[0], **users).running() as north,
        Site(nodes[1], password_file=str(tmp_path / "south")).running() as south,
    ):
        first = await north.connect("bridge", **HA, **PERSISTENT)
        await trio.sleep(5)
        await south.connect("bridge", **(HA | {"password": "south"}))
        assert not await first.read(14, wait_s=5) and "copy one password file" in caplog.text


async def test_a_namesake_at_a_third_leaf_neither_ends_nor_hides_a_users_session(autojump_clock, users):
    async with hub_and_leaves(3, MemoryNetwork(), **users) as (_hub, one, stranger, other):
        stranger.server.site.broker.failover.digest_of = lambda _login: b"another line"
        first = await one.connect("door", **HA, **PERSISTENT)
        await trio.sleep(1)
        namesake = await stranger.connect("door", **HA, **PERSISTENT)
        assert not await first.read(14, wait_s=5)
        await other.connect("door", **HA, **PERSISTENT)
        assert await first.end_reason() == 0x8E and not await namesake.read(14, wait_s=5)


async def test_what_a_moved_client_leaves_behind_is_counted_under_that_cause(autojump_clock):
    async with open_pair() as (one, other):
        await one.subscriber("set", "door", **PERSISTENT)
        await (await one.connect()).publish("set", b"unlock", 1)
        await other.connect("door", **PERSISTENT)
        await trio.sleep(5)
        drops = {name: count for name, count in one.server.counts.items() if "dropped" in name and count}
        assert drops == {"messages_dropped_client_moved": 1}
        assert [(each.count, "moved" in each.cause) for each in one.node.losses.unacknowledged] == [(1, True)]
