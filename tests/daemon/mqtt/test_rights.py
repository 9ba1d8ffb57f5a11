"""MQTT opens no second way to what rights and seals guard, and one token cannot lock the others out."""

from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import Mock, patch

import pytest
import trio

from dep2p import MemberTerms, RightSet, SealedNames
from dep2p.daemon.tokens import TokenTable
from dep2p.errors import SealedContentError
from dep2p.protocols.mqtt.journal import encode_record
from dep2p.protocols.mqtt.packets import MqttMessage, Will
from dep2p.protocols.mqtt.site import SiteUpdate
from dep2p.protocols.rights.roles import Role
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.failover_setup import users
from tests.daemon.mqtt.limits_setup import issue
from tests.daemon.mqtt.logins_setup import HA
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites
from tests.node.realm.rights.certificates import bodies, certify

__all__ = ["users"]


@asynccontextmanager
async def admin_member_and_reader(network=None):
    sealed = SealedNames(topics=["hr=member"])
    async with open_nodes(3, sealed=sealed, network=network) as nodes, AsyncExitStack() as stack:
        await nodes[0].governance().rotate()
        for node, role in zip(nodes[1:], (Role.MEMBER, Role.READER), strict=True):
            await nodes[0].governance().admit(node.peer_id, MemberTerms(role=role))
        sites = [await stack.enter_async_context(Site(node).running()) for node in nodes]
        await trio.sleep(10)
        yield sites


@pytest.mark.parametrize("text", ["hr", "$share/g/hr"])
async def test_a_sealed_topic_reaches_only_the_sites_of_its_audience(autojump_clock, text):
    async with admin_member_and_reader() as (admin, *others):
        readers = [await each.subscriber(text) for each in others]
        writer = await admin.connect(will=("hr", b"will"))
        for qos in range(3):
            await writer.publish("hr", b"%d" % qos, qos)
        await writer.drop()
        assert [await each.payloads() for each in readers] == [[b"0", b"1", b"2", b"will"], []]


@pytest.mark.parametrize("qos", [1, 2])
async def test_mqtt_3_is_not_acknowledged_until_its_site_can_seal(autojump_clock, qos):
    async with admin_member_and_reader() as (admin, member, _):
        reader = await admin.subscriber("hr")
        with patch.object(member.node.membership().sealer, "_present_key", side_effect=SealedContentError("no key")):
            writer = await member.connect("writer", version=4, clean=False)
            assert await writer.publish("hr", b"reading", qos) is None
            assert writer.is_closed
        writer = await member.connect("writer", version=4, clean=False)
        assert await writer.publish("hr", b"reading", qos) == 0
        assert await reader.payloads() == [b"reading"]


async def test_a_site_without_the_sealing_rule_passes_no_sealed_will_or_job_on(autojump_clock):
    network = MemoryNetwork()
    async with admin_member_and_reader(network) as sites, sites[2].node.subscribe("hr") as native:
        admin, member, reader = sites
        member.node.membership().sealer.audience_of = lambda _kind, _name: None
        worker, outsider = [await each.subscriber("$share/g/hr") for each in (member, reader)]
        await admin.connect(will=("hr", b"will"))
        await (await admin.connect(will=("hr", b"will"))).publish("hr", b"job", 1)
        await trio.sleep(1)
        await worker.drop()
        watcher = await member.subscriber("hr")
        isolate(network, admin, sites)
        assert await bodies(native, 120) == []
        assert (await watcher.payloads(), await outsider.payloads()) == ([b"will"] * 2, [])


async def test_a_member_without_rights_lodges_no_will_and_repeats_no_status(autojump_clock):
    async with open_sites(natives=1) as (site, member):
        certify(member, "observe", at=[site.node])
        device = await site.subscriber("status", will=("status", b"offline"), will_flags=0x20)
        await device.publish("status", b"online", retain=True)
        update = SiteUpdate(1, 1, 1, 0.0, wills={1: Will(MqttMessage(b"a", b"x"))}, was_lost=True)
        await member.request(site.node.peer_id, "$dep2p/mqtt", encode_record(update))
        wills = site.server.site.broker.federation.sites[member.peer_id].wills
        assert (await device.payloads(), wills) == ([b"online"], {})


async def test_retained_messages_need_the_present_rights_of_the_node_and_the_token(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        writer = await site.connect()
        for topic in ("a/x", "a/y", "b/x", "b/y", "$c/x"):
            await writer.publish(topic, topic.encode(), 1, retain=True)
        narrow = await site.subscriber("#", password=await issue(site, "t", "subscribe:a.*,subscribe:*.x"))
        assert sorted(await narrow.payloads()) == [b"a/x", b"a/y", b"b/x"]
        certify(site.node, "subscribe:b.*", at=[site.node])
        assert await (await site.subscriber("#")).payloads() == [b"b/x", b"b/y"]


@pytest.mark.parametrize("delay_s", [0, 60])
async def test_a_stored_will_needs_its_tokens_present_right(autojump_clock, tmp_path, delay_s):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        will = {"will_flags": 0x20, "will_properties": b"\x18" + delay_s.to_bytes(4), **PERSISTENT}
        for name in ("kept", "revoked", "narrowed"):
            await site.connect(name, password=await issue(site, name, "publish"), will=(name, name), **will)
        await site.crash()
        await site.tokens.revoke("revoked")
        await site.tokens.revoke("narrowed")
        await issue(site, "narrowed", "publish:other")
        await site.start()
        await trio.sleep(delay_s + 1)
        assert await (await site.subscriber("#")).payloads() == [b"kept"]


async def test_one_token_cannot_take_all_sessions_and_a_revoked_one_gives_them_up(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens"), sessions_max=4) as (site,):

        async def reasons(secret, client_ids):
            return [(await site.connect(each, password=secret, **PERSISTENT)).reason for each in client_ids]

        faulty, good = [await issue(site, name, "publish") for name in ("faulty", "good")]
        assert await reasons(faulty, "abca") == [0, 0, 0x97, 0]
        assert await reasons(good, "xy") == [0, 0x97]
        await site.tokens.revoke("faulty")
        await trio.sleep(1)
        assert await reasons(good, "y") == [0]


@pytest.mark.parametrize(("auth", "sessions"), [("auto", 2), ("always", 1)])
async def test_a_client_keeps_its_id_when_tokens_become_necessary(autojump_clock, tmp_path, auth, sessions):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens"), auth=auth) as (site,):
        await (await site.connect("device", stream=site.open(needs_token=False), **PERSISTENT)).drop()
        client = await site.connect("device", password=await issue(site, "device", "publish"), **PERSISTENT)
        assert (client.reason, client.has_session, len(site.server.clients())) == (0, 0, sessions)


async def test_a_client_and_its_will_have_no_more_rights_than_their_node(autojump_clock):
    async with open_sites() as (site,):
        reader, device = await site.subscriber("#"), await site.connect(will=("b", b"will"))
        certify(site.node, "subscribe,publish:a", at=[site.node])
        assert [await device.publish(topic, topic.encode(), 1) for topic in "ab"] == [0, 0x87]
        await device.drop()
        assert await reader.payloads() == [b"a"]


@pytest.mark.parametrize("rights", ["publish,subscribe:a", "removed"])
async def test_a_site_gets_no_message_without_the_right_to_it(autojump_clock, rights):
    async with open_sites(2) as (site, other):
        reader, writer = await other.subscriber("a"), await site.connect()
        await reader.subscribe("b")
        await trio.sleep(2)
        certify(other.node, rights, at=[site.node])
        for qos in (0, 1):
            for topic in "ab":
                await writer.publish(topic, topic.encode(), qos)
        assert await reader.payloads(wait_s=5) == ([] if rights == "removed" else [b"a", b"a"])


async def test_each_will_of_a_lost_site_needs_that_sites_present_right(autojump_clock):
    async with open_sites(2) as (site, other):
        reader = await site.subscriber("#")
        for topic in "abc":
            await other.connect(will=(topic, topic))
        await trio.sleep(2)
        certify(other.node, "subscribe,publish:b", at=[site.node])
        other.node.host.kill()
        assert await reader.payloads(wait_s=120) == [b"b"]


async def test_a_removed_site_is_forgotten_and_leaves_only_the_wills_that_it_could_publish(autojump_clock):
    async with admin_member_and_reader() as (admin, member, _):
        reader = await admin.subscriber("#")
        for topic in "abc":
            await member.connect(will=(topic, topic))
        await trio.sleep(2)
        member.node.host.kill()
        await admin.node.governance().admit(member.node.peer_id, MemberTerms(rights=RightSet.parse("publish:b")))
        await admin.node.governance().remove(member.node.peer_id)
        assert await reader.payloads(wait_s=10) == [b"b"]
        assert member.node.peer_id not in admin.server.site.broker.federation.sites


async def test_each_will_in_an_update_needs_its_right(autojump_clock):
    async with open_sites(natives=1) as (site, member):
        certify(member, "publish:a", at=[site.node])
        wills = {1: Will(MqttMessage(b"a", b"x")), 2: Will(MqttMessage(b"b", b"x"))}
        await member.request(site.node.peer_id, "$dep2p/mqtt", encode_record(SiteUpdate(1, 1, 1, 0.0, wills=wills)))
        assert list(site.server.site.broker.federation.sites[member.peer_id].wills) == [1]


async def test_a_site_is_not_sent_the_wills_that_it_may_not_read(autojump_clock):
    async with open_sites(2) as (site, other):
        certify(other.node, "publish,subscribe:a", at=[site.node])
        for topic in "ab":
            await site.connect(will=(topic, topic))
        await trio.sleep(2)
        assert len(other.server.site.broker.federation.sites[site.node.peer_id].wills) == 1


async def test_narrowed_rights_take_a_sessions_will_filters_and_waiting_messages(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        broker, watcher = site.server.site.broker, await site.subscriber("will")
        login = {"password": await issue(site, "t", "publish,subscribe"), **PERSISTENT}
        device = await site.connect("d", will=("will", b"x"), will_properties=b"\x18" + (9).to_bytes(4), **login)
        for topic in "abc":
            await device.subscribe(topic)
        await device.drop()
        for topic in "abc":
            await watcher.publish(topic, topic.encode(), 1)
        site.tokens.named("t").rights = RightSet.parse("subscribe:b")
        broker.refresh_rights(broker.sessions.values())
        assert list(broker.sessions["d"].record.filters) == ["b"] and broker.sessions["d"].record.will is None
        assert await (await site.connect("d", **login)).payloads() == [b"b"]


@pytest.mark.parametrize("chosen", [0, 1])
async def test_the_will_of_a_lost_site_is_published_by_a_site_that_may(autojump_clock, chosen):
    async with open_sites(3, natives=1) as (lost, *sites, native), native.subscribe("a") as messages:
        certify(sites[1 - chosen].node, "subscribe", at=[each.node for each in sites])
        await lost.connect(will=("a", b"will"))
        await trio.sleep(5)
        lost.node.host.kill()
        assert await bodies(messages, 120) == [b"will"]


async def test_a_message_that_waits_on_disk_needs_the_present_right_of_its_session(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        login = {"password": await issue(site, "t", "subscribe"), **PERSISTENT}
        await (await site.subscriber("#", "d", **login)).drop()
        writer = await site.connect()
        for topic in "abc":
            await writer.publish(topic, topic.encode() * 20_000, 1)
        site.tokens.named("t").rights = RightSet.parse("subscribe:b")
        await site.restart()
        assert [each.topic for each in await (await site.connect("d", **login)).messages()] == ["b"]


async def test_a_site_can_claim_only_the_jobs_that_it_may_read(autojump_clock):
    async with open_sites(natives=1) as (site, member):
        certify(member, "subscribe:a", at=[site.node])
        jobs = {"$share/g/a": [7], "$share/g/b": [7]}
        await member.request(site.node.peer_id, "$dep2p/mqtt", encode_record(SiteUpdate(1, 1, 1, 0.0, jobs=jobs)))
        copies = site.server.site.broker.federation.election.copies
        assert [copies.is_known(share, 7) for share in jobs] == [True, False]


async def test_a_site_loses_each_waiting_job_that_it_may_no_longer_read(autojump_clock):
    async with open_sites(2) as (site, other):
        worker, broker = await other.subscriber("$share/g/#"), site.server.site.broker
        await trio.sleep(2)
        route, link = broker.dispatch.table.route(b"a"), broker.federation.sites[other.node.peer_id]
        for topic in (b"a", b"b", b"c"):
            broker.dispatch.to_group(route.groups[0], [link], MqttMessage(topic, topic, 1), site.server.site.clock())
        certify(other.node, "subscribe:b", at=[site.node])
        assert await worker.payloads(wait_s=5) == [b"b"]


async def test_a_site_that_may_not_read_every_topic_cannot_end_a_users_session(autojump_clock, users):
    async with open_sites(2, **users) as (site, other):
        certify(other.node, "publish,subscribe:a", at=[site.node])
        first = await site.connect("door", **HA)
        await trio.sleep(5)
        await other.connect("door", **HA)
        assert await first.read(14, wait_s=5) is None


async def test_the_will_of_a_lost_site_passes_over_each_site_that_may_not_publish_it(autojump_clock):
    async with open_sites(4) as (lost, *sites):
        *unable, able = nodes = sorted((each.node for each in sites), key=lambda node: node.peer_id)
        for each in unable:
            certify(each, "subscribe", at=nodes)
        async with able.subscribe("a") as messages:
            await lost.connect(will=("a", b"will"))
            await trio.sleep(5)
            lost.node.host.kill()
            assert await bodies(messages, 60) == [b"will"]


async def test_no_job_of_a_sealed_topic_goes_to_a_site_that_cannot_open_it(autojump_clock):
    async with admin_member_and_reader() as (admin, *others):
        workers = [await each.subscriber("$share/g/#") for each in others]
        await trio.sleep(5)
        for _ in range(12):
            await admin.node.publish_reliably("hr", b"job")
        assert [len(await each.payloads(wait_s=2)) for each in workers] == [12, 0]


@pytest.mark.parametrize("demands", [(True, True), (True, False), (False, True)], ids=str)
async def test_an_anonymous_will_ends_once_every_listener_needs_a_login(autojump_clock, demands):
    async with open_sites() as (site,), site.node.subscribe("a") as messages:
        client = await site.connect(will=("a", b"will"))
        for key, needs_token in zip(("listen", "tls"), demands, strict=True):
            site.server.listeners[key] = Mock(demands=Mock(token=needs_token))
        await client.drop()
        assert await bodies(messages, 2) == ([] if all(demands) else [b"will"])


async def test_no_value_waits_for_the_log_of_an_unreachable_site_that_is_shut_out(autojump_clock):
    async with open_sites(2) as (site, lost):
        lost.node.host.kill()
        has_sent_all = site.server.site._links.has_sent_all
        assert not await has_sent_all(lost.node.peer_id)
        certify(lost.node, "removed", at=[site.node])
        assert await has_sent_all(lost.node.peer_id)
