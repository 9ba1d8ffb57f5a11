"""Clients that share an id, at one site or at two."""

from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dep2p.control.mqtt import EndMqttSession
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.daemon.api.routes import mqtt as routes
from dep2p.daemon.mqtt.session_file import SessionFile
from dep2p.daemon.problems import Problem
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.failover_setup import users
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.logins_setup import HA, PLUG
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites

__all__ = ["users"]


async def leave_two_sessions(site):
    for login in (HA, PLUG):
        client = await site.subscriber(f"door/{login['user']}", "door", **login, **PERSISTENT)
        assert not client.has_session
        await client.drop()


async def end_session(site, **fields):
    with (
        mock.patch.object(routes, "read_call", return_value=EndMqttSession(**fields)),
        mock.patch.object(routes, "json_response", lambda reply: reply),
    ):
        return await routes.end_session(SimpleNamespace(mqtt=site.server, bounds=None), None)


async def test_each_login_keeps_its_own_session_through_a_restart(autojump_clock, users, tmp_path):
    (tmp_path / "acl").write_text("topic write #\npattern read door/%u")
    async with open_sites(acl_file=str(tmp_path / "acl"), **users) as (site,):
        await site.crash()
        site.store = SessionFile(tmp_path, pytest.fail, tmp_path / "realm.sqlite")
        await site.start()
        await leave_two_sessions(site)
        for user in ("ha", "plug"):  # too large to stay in memory
            await (await site.connect()).publish(f"door/{user}", user.encode() * 10_000, 1)
        await site.restart()
        for login in (HA, PLUG):
            client = await site.connect("door", **login, **PERSISTENT)
            assert (client.has_session, await client.payloads()) == (1, [login["user"].encode() * 10_000])


async def test_both_sessions_of_an_id_fail_over(autojump_clock, users):
    async with open_sites(2, **users) as (one, other):
        await leave_two_sessions(one)
        await one.crash()
        await trio.sleep(5)
        await leave_two_sessions(other)
        await other.crash()
        await one.start()
        await other.start()
        await trio.sleep(60)
        assert (len(one.server.clients()), len(other.server.clients())) == (0, 2)


@pytest.mark.parametrize("failover", [True, False])
async def test_clients_that_displace_each_other_are_reported_and_one_site_can_end_that(autojump_clock, users, failover):
    async with (
        open_nodes(2) as nodes,
        Site(nodes[0], failover=failover, **users).running() as one,
        Site(nodes[1], **users).running() as other,
    ):
        await trio.sleep(5)
        client = await one.connect("camera", **HA)
        for site in (other, one, other, one, other):
            assert not one.server.counts["clients_displaced"]
            await trio.sleep(1)
            before, client = client, await site.connect("camera", **HA)
            assert bool(await before.read(14, wait_s=5)) == failover
        assert one.server.counts["clients_displaced"] == failover
        assert "mqtt.failover = false" in shown_as("mqtt_clients_displaced").todo


async def test_leaves_keep_their_sessions_too(autojump_clock, users):
    async with hub_and_leaves(2, MemoryNetwork(), failover=False, **users) as sites:
        clients = [await each.subscriber("a", "camera", **HA) for each in sites]
        assert [await each.read(14, wait_s=5) for each in clients] == [None] * 3


@pytest.mark.parametrize("is_connected", [True, False])
async def test_an_operator_ends_one_session_and_its_loss_is_recorded(autojump_clock, users, is_connected):
    async with open_sites(**users) as (site,):
        await leave_two_sessions(site)
        await (await site.connect()).publish("door/ha", b"open", 1)
        client = await site.connect("door", **HA, **PERSISTENT) if is_connected else None
        for login in (None, "user:other"):
            with pytest.raises(Problem, match="'user:ha', 'user:plug'"):
                await end_session(site, client_id="door", login=login)
        assert (await end_session(site, client_id="door", login="user:ha")).lost == 1
        assert [(each.count, "end-session" in each.cause) for each in site.node.losses.unacknowledged] == [(1, True)]
        assert client is None or await client.end_reason() == 0x98
        await site.restart()
        assert [each.token for each in site.server.clients()] == ["user:plug"]
        assert (await site.connect("door", **PLUG, **PERSISTENT)).has_session


@pytest.fixture
async def locked(users, tmp_path):
    """A site at which `ha` has the id `lock`, and sleeps."""
    rules = "topic #\npattern own/%c/#\npattern all/#\npattern deny all/%c"
    (tmp_path / "acl").write_text(rules)
    async with open_sites(acl_file=str(tmp_path / "acl"), **users) as (site,):
        await (await site.subscriber("own/lock/#", "lock", **HA, **PERSISTENT)).drop()
        yield site


async def received_by(site, login):
    client = await site.connect("lock", **login, **PERSISTENT)
    payloads = await client.payloads()
    await client.drop()
    return payloads


async def test_a_later_login_gets_no_grant_of_the_client_id_but_its_denials(autojump_clock, locked, caplog):
    caplog.set_level("INFO", "dep2p.daemon.mqtt")
    admin = await locked.connect()
    await admin.publish("own/lock/code", b"1234", 1, retain=True)
    lamp = await locked.subscriber("#", "lock", **PLUG, will=("own/lock/command", b"will"), will_flags=8)
    for topic in ("all/lock", "all/news"):
        await admin.publish(topic, topic.encode(), 1)
    assert await lamp.payloads() == [b"all/news"]
    await lamp.publish("own/lock/command", b"open", 1)
    await lamp.drop()
    assert await received_by(locked, HA) == [b"1234"]
    assert "dep2p mqtt end-session --login user:ha -- lock" in caplog.text


@pytest.mark.parametrize("event", ["restart", "upgrade", "clean start"])
async def test_the_oldest_session_keeps_the_id_until_it_is_ended(autojump_clock, locked, event):
    async def readers():
        if event == "upgrade":  # release 0.6.0 stored no rank
            for session in locked.server.site.broker.sessions.values():
                session.record.rank = 0
                session.save()
        await trio.sleep(1)
        await locked.restart()
        await (await locked.connect()).publish("own/lock/code", b"1234", 1)
        return [login for login in (PLUG, HA) if await received_by(locked, login)]

    await (await locked.subscriber("own/lock/#", "lock", **PLUG, **PERSISTENT)).drop()
    if event == "clean start":
        await (await locked.subscriber("own/lock/#", "lock", **HA, **PERSISTENT | {"clean": True})).drop()
    assert await readers() == [HA]
    await end_session(locked, client_id="lock", login="user:ha")
    await (await locked.connect()).publish("own/lock/code", b"at once", 1)
    assert await received_by(locked, PLUG) == [b"at once"]
    await (await locked.subscriber("own/lock/#", "lock", **HA, **PERSISTENT)).drop()
    assert await readers() == [PLUG]


async def test_a_restart_gives_the_session_of_a_later_login_no_grant_of_the_client_id(autojump_clock, locked):
    await (await locked.subscriber("own/lock/#", "lock", **PLUG, **PERSISTENT)).drop()
    await locked.restart()
    await (await locked.connect()).publish("own/lock/code", b"1234", 1)
    await end_session(locked, client_id="lock", login="user:ha")
    assert await received_by(locked, PLUG) == []
