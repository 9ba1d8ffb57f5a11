"""What a hub shows of its fleet: live topics, captured messages, TLS certificates and its relay."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from dep2p import InviteTerms, Limits, MemberTerms, Node, NoPeersSubscribedError, NotInRealmError, Realm, RightSet
from dep2p.config.loader import load_config
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.hub_health import certificate_findings, relay_findings, relay_use
from dep2p.daemon.api.metrics.collector import render
from dep2p.daemon.api.monitor import live_topics as live
from dep2p.daemon.api.monitor import service
from dep2p.daemon.api.monitor.feeds import topic_samples
from dep2p.daemon.api.monitor.spread import spread_of
from dep2p.daemon.problems import Problem
from dep2p.host.certificate_dates import CertificateDates
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.pubsub.hub_changes_setup import open_site

CONFIG = load_config(flags={"node.data_dir": "/unused"})
DAY_S = 86_400


@pytest.fixture(autouse=True)
def views_are_never_cached(monkeypatch):
    monkeypatch.setattr(service, "thread_time", lambda: 0.0)


async def test_live_topics_count_each_message_once_and_leave_no_tap(autojump_clock):
    async with open_nodes(2) as (hub, device), hub.subscribe("s.>"), hub.subscribe("s.*.temp"):
        await trio.sleep(5)
        async with live.live_topics(hub, None, None) as next_report:
            assert not (await next_report()).topics
            for number in range(50):
                await device.publish("s.hall.temp", bytes([number]) * 300)
            await device.publish("other", b"", on_no_peers="ok")
            await trio.sleep(1)
            (hall,) = (await next_report()).topics
            assert (hall.topic, hall.count, hall.size_bytes, hall.data) == ("s.hall.temp", 50, 300, bytes([49]) * 256)
            assert not (await next_report()).topics
        assert [each.activity.taps for each in hub.pubsub(None, public=False).topics_by_name.values()] == [{}, {}]


async def test_a_pattern_is_joined_only_while_it_is_followed(autojump_clock, monkeypatch):
    monkeypatch.setattr(live, "TOPICS_MAX", 2)
    async with open_nodes(2) as (hub, device):
        async with (
            live.live_topics(hub, None, ">") as next_report,
            topic_samples(hub, "s.*", None, public=False) as next_sample,
        ):
            await next_report()
            await trio.sleep(5)
            for topic in ("s.a", "s.b", "t"):
                await device.publish(topic, b"1")
            await trio.sleep(1)
            report = await next_report()
            assert len(report.topics) == 2 and not report.is_complete
            assert [each.topic for each in (await next_sample()).messages] == ["s.a", "s.b"]
        assert not hub.topics()
        with pytest.raises(Problem, match="last token"):
            await live.live_topics(hub, None, "a.>.b").__aenter__()
        async with live.live_topics(hub, None, ">") as next_report:
            await hub.leave_realm("test")
            with pytest.raises(NotInRealmError):
                await next_report()


@pytest.mark.parametrize(("followed", "is_leaf"), [("s.>", True), ("s.a", False)])
async def test_a_reliable_publish_waits_for_programs_and_not_for_viewers(autojump_clock, followed, is_leaf):
    async def receivers():
        published = await device.publish_reliably("s.a", b"1")
        return {each.peer for each in published.receipts}

    async def reaches_only_the_hub():
        assert await receivers() == {hub.peer_id}

    async with open_site() as site:
        hub = await site.add(relay=True)
        desk, device = await site.add(hub), await site.add(hub, leaf=is_leaf)
        async with live.live_topics(desk, None, followed) as next_report:
            await next_report()
            for _ in range(10):  # also while the subscription spreads
                with pytest.raises(NoPeersSubscribedError):
                    await receivers()
                await trio.sleep(0.03)
            await site.read(hub, "s.a")
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(reaches_only_the_hub)
            await trio.sleep(5)
            assert [each.count for each in (await next_report()).topics] == [20]
            assert not device.outbox.listing().items
            async with desk.subscribe(followed):
                assert await receivers() == {hub.peer_id, desk.peer_id}
        await trio.sleep(10)
        assert not hub.membership().announced("$dep2p/viewer")


async def test_a_viewer_of_captured_topics_does_not_delay_a_reliable_publish(autojump_clock):
    async with (
        open_nodes(3) as (hub, device, reader),
        reader.subscribe("s.a") as messages,
        trio.open_nursery() as tasks,
    ):

        async def read():
            async for _ in messages:
                pass

        tasks.start_soon(read)
        await hub.queues.of().create("readings", {"capture": "s.>"})
        async with live.live_topics(hub, None, "s.*") as next_report:
            await next_report()
            await trio.sleep(5)
            await device.publish_reliably("s.a", b"1")
            await trio.sleep(30)
            assert not device.outbox.listing().items and not device.outbox.listing(failed=True).items
            assert [each.count for each in (await next_report()).topics] == [1]
        tasks.cancel_scope.cancel()


async def test_a_hub_counts_what_it_captures_asks_no_leaf_and_reports_a_refused_device(autojump_clock):
    network = MemoryNetwork()
    rights = RightSet.parse("publish:sensors.{name}.>,subscribe:commands.{name}.>")
    async with open_nodes(1, network=network) as (hub,), open_control(hub, CONFIG) as control:
        await hub.governance().rotate()
        invite = await hub.governance().invite(InviteTerms(member=MemberTerms(rights=rights), is_leaf=True))

        def device(name):
            host, realm = network.host(), Realm.from_invite(invite).realm.with_member_name(name)
            return Node.open(realm, host=host, identity=host.identity, bootstrap=hub.listen_addrs(), outbox="memory")

        for name in ("sensors", "commands"):
            await hub.queues.of().create(name, {"capture": f"{name}.>"})
        await trio.sleep(5)
        for name in ("lobby", "hall"):
            await hub.publish(f"commands.{name}.valve", name.encode())
        monitor = service.NodeMonitor(control)
        async with device("hall") as hall:
            await trio.sleep(10)
            with trio.fail_after(60):
                async with hall.subscribe("commands.hall.>", last=True) as commands:
                    assert (await anext(commands)).body == b"hall"
            await monitor.view(MonitorQuery())
            for _ in range(100):
                await hall.publish("sensors.hall.temp", b"20")
                await trio.sleep(0.1)
            assert (await monitor.view(MonitorQuery())).figures.in_per_s == pytest.approx(10, abs=1)
            assert (await spread_of(hub, None, b"id")).unasked == 1
            leaves = (await monitor.view(MonitorQuery(table="members", filter="leaf"))).table.rows
            assert [each.peer_name for each in leaves] == ["hall"]
            async with device("late"):
                await trio.sleep(30)
            (finding,) = [each for each in (await monitor.view(MonitorQuery())).attention if each.kind == "refusals"]
            assert "realm_enrolments_refused_invite_used" in finding.text
            assert re.search(rb"\ndep2p_enrolments_refused_total [1-9]", render(control))


@pytest.mark.parametrize(
    ("first_day", "last_day", "levels"),
    [(-60, 30, []), (-80, 10, ["warn"]), (-3, 3, []), (-5, 1, ["warn"]), (-91, -1, ["fail"]), (1, 91, ["fail"])],
)
def test_a_certificate_needs_attention_when_its_renewal_is_overdue(first_day, last_day, levels):
    dates = CertificateDates(Path("chain.pem"), first_day * DAY_S, last_day * DAY_S)
    assert [each.level for each in certificate_findings({"wss": dates}, 0)] == levels


@pytest.mark.real
async def test_the_certificate_that_is_served_counts_rather_than_its_file(tmp_path):
    key, chain, key_file = Ed25519PrivateKey.generate(), tmp_path / "chain.pem", tmp_path / "key.pem"
    key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

    def issue(key, days):
        name, end = x509.Name.from_rfc4514_string("CN=hub"), datetime.now(UTC) + timedelta(days)
        made = x509.CertificateBuilder(name, name, key.public_key(), 1, end - timedelta(90), end).sign(key, None)
        (tmp_path / "new").write_bytes(made.public_bytes(Encoding.PEM))
        (tmp_path / "new").replace(chain)

    issue(key, -1)
    opening = Node.open(
        listen=["/ip4/127.0.0.1/tcp/0/tls/ws"], wss_cert_file=chain, wss_key_file=key_file, outbox="memory"
    )
    async with opening as hub, open_control(hub, CONFIG) as control:
        monitor = service.NodeMonitor(control)
        for renewed_with, levels in ((Ed25519PrivateKey.generate(), ["fail"]), (key, [])):
            issue(renewed_with, 60)
            found = (await monitor.view(MonitorQuery())).attention
            assert [each.level for each in found if each.kind == "certificate"] == levels
        assert b'dep2p_tls_certificate_expiry_timestamp_seconds{listener="wss"}' in render(control)


def test_only_members_fill_a_relay():
    counts = {"host_relay_reservations_held": 10, "host_relay_circuits_held_members": 9}
    (finding,) = relay_findings(relay_use(counts, Limits(relay_circuits_max=10, relay_reservations_max=10)))
    assert finding.text == "This relay is nearly full: members hold 9 of 10 circuits"
