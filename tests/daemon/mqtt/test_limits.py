"""Tokens, origins, and the bounds on what a client can cost."""

import ssl

import pytest
import trio

from dep2p.config.loader import load_config
from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.daemon.mqtt.server import MqttServer
from dep2p.daemon.tokens import TokenTable
from dep2p.errors import ConfigError
from dep2p.testing import open_nodes
from tests.daemon.mqtt.limits_setup import issue
from tests.daemon.mqtt.sites_setup import publish_all
from tests.daemon.mqtt.world import PERSISTENT, RawClient, connect_packet, open_sites, packet


async def test_a_token_gets_its_part_of_a_filter_until_it_is_revoked(autojump_clock, tmp_path):
    async with open_sites(tokens=TokenTable(tmp_path / "tokens")) as (site,):
        for version, password, reason in ((5, None, 0x87), (5, "x", 0x86), (4, None, 5), (4, "x", 4)):
            client = await site.connect(version=version, password=password, stream=site.open(needs_token=True))
            assert client.reason == reason
        secret = await issue(site, "hall", "publish:d.{name}.>,subscribe:d.{name}.>")
        owner = await site.subscriber("d/+/will")
        device = await site.subscriber("#", "device", password=secret, will=("d/hall/will", b"x"), **PERSISTENT)
        assert [await device.subscribe(each) for each in ("d/attic/#", "$share/g/#")] == [0x87, 0x87]
        assert [await device.publish(f"d/{each}/t", b"own", 1) for each in ("hall", "attic")] == [0, 0x87]
        await owner.publish("d/attic/t", b"other", 1)
        assert await device.payloads(ack=False) == [b"own"]
        old = await site.connect(version=4, password=secret)
        assert await old.publish("d/attic/t", b"", 1) is None
        assert old.is_closed
        successor = await issue(site, "hall2", "subscribe")
        assert (await site.connect("device", password=successor)).reason == 0x87
        await site.tokens.revoke("hall")
        assert await device.end_reason() == 0x87
        assert not await owner.payloads()
        narrower = await site.connect("device", password=await issue(site, "hall", "subscribe:x"), **PERSISTENT)
        assert (narrower.has_session, await narrower.payloads()) == (1, [])
        await site.tokens.revoke("hall")
        assert (await site.connect("device", password=successor, **PERSISTENT)).connack[:2] == b"\0\0"


@pytest.mark.parametrize(("qos", "counter"), [(0, "slow_reader"), (1, "backlog_full")])
async def test_a_reader_that_is_stuck_costs_bounded_memory_and_delays_nobody(autojump_clock, qos, counter):
    async with open_sites(backlog_bytes_max=50_000) as (site,):
        space = site.server.site.broker.space
        free_bytes = space.free_bytes
        stuck, client = await site.subscriber("a", stream=site.open(is_lockstep=True)), await site.subscriber("a")
        for _ in range(40):
            await client.publish("a", bytes(10_000), qos)
            assert len(await client.messages()) == 1
        assert free_bytes - space.free_bytes < 130_000
        assert site.server.counts[f"messages_dropped_{counter}"] == site.server.clients()[0].dropped == 35
        assert shown_as(f"mqtt_messages_dropped_{counter}")
        await stuck.drop()
        await client.drop()
        assert space.free_bytes == free_bytes


async def test_a_client_that_reads_no_answers_is_not_read_either(autojump_clock):
    async with open_sites(backlog_bytes_max=1_000) as (site,):
        client = await site.connect(stream=site.open(is_lockstep=True))
        with trio.move_on_after(5) as scope:
            for _ in range(20):
                await client.send(packet(0xC0) * 1_000)
        assert scope.cancelled_caught


async def test_connections_sessions_and_incomplete_packets_are_limited(autojump_clock):
    async with open_sites(connections_max=2, sessions_max=2, memory_bytes_max=400_000) as (site,):
        first, silent = await site.connect("a", **PERSISTENT), RawClient(site.open(), 5)
        await trio.sleep(1)
        second = await site.connect("b", **PERSISTENT)
        assert (second.reason, await silent.end_reason()) == (0, None)
        assert (await site.connect()).reason == 0x97
        await first.send(first.publish_packet("a", bytes(500_000))[:-1])
        assert await first.end_reason() == 0x97
        assert (await site.connect()).reason == 0x97


async def test_clients_are_served_only_while_the_node_is_in_the_realm(autojump_clock):
    async with open_sites() as (site,):
        client, realm = await site.subscriber("a", "r", will=("w", b"x"), **PERSISTENT), site.node.realm()
        await site.node.leave_realm("test")
        assert await client.end_reason() == 0x8B
        assert b"dep2p realm new" in (await site.connect()).connack
        await site.node.join_realm(realm)
        assert (await site.connect("r", **PERSISTENT)).has_session


async def test_websocket_admits_only_listed_origins_and_programs(autojump_clock):
    cases = [
        ("localhost:80", None, 101),
        ("localhost:80", "https://app.example", 101),
        ("127.0.0.1:8083", "http://127.0.0.1:8083", 101),
        ("127.0.0.1:8083", "http://127.0.0.1:3000", 403),
        ("localhost:80", "null", 403),
        ("rebound.example:8083", "http://rebound.example:8083", 403),
    ]
    async with open_sites(origins=("https://App.example/",)) as (site,):
        for host, origin, status in cases:
            lines = ["GET /mqtt HTTP/1.1", f"Host: {host}", "Upgrade: websocket", "Connection: Upgrade"]
            lines += [f"Sec-WebSocket-{each}" for each in (f"Key: {'A' * 22}==", "Version: 13", "Protocol: mqtt")]
            stream = site.open("websocket")
            await stream.send_all("\r\n".join([*lines, *[f"Origin: {origin}"] * bool(origin), "\r\n"]).encode())
            head = await stream.receive_some()
            assert int(head.split()[1]) == status, origin
            if status == 101:
                assert b"protocol: mqtt" in head.lower()
                await stream.send_all(b"".join(b"\x82\x81\0\0\0\0%c" % each for each in connect_packet(version=4)))
                assert await stream.receive_some() == b"\x82\4\x20\2\0\0"


@pytest.mark.real
async def test_beyond_loopback_a_listener_needs_tls_or_a_setting_and_always_a_token(tmp_path):
    async with open_nodes(1) as (node,), trio.open_nursery() as nursery:
        tokens = TokenTable(tmp_path / "tokens")
        with pytest.raises(ConfigError, match="allow_plain"):
            MqttServer(MqttConfig(listen="0.0.0.0:0"), node, tokens, tmp_path).listen()
        server = MqttServer(MqttConfig(listen="0.0.0.0:0", tls="0.0.0.0:0", allow_plain=True), node, tokens, tmp_path)
        server.listen()
        await nursery.start(server.run)
        while server.site is None:  # noqa: ASYNC110
            await trio.sleep(0.01)
        context = ssl.create_default_context(cafile=tmp_path / "mqtt.crt")
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        for kind, listener in server.listeners.items():
            async with await trio.open_tcp_stream("127.0.0.1", listener.port) as tcp:
                client = RawClient(
                    trio.SSLStream(tcp, context, server_hostname="localhost") if kind == "tls" else tcp, 4
                )
                await client.send(connect_packet(version=4))
                assert await client.read(wait_s=60) == (0x20, b"\0\5")
        await server.stop()


@pytest.mark.parametrize(
    "setting", ["listen=1883x", "origins=app.example", "origins=*", "site_timeout_s=0", "sessions_max=0"]
)
def test_a_bad_setting_is_named(tmp_path, setting):
    key, value = setting.split("=")
    with pytest.raises(ConfigError, match=key):
        load_config(flags={"node.data_dir": str(tmp_path), f"mqtt.{key}": value})


@pytest.fixture
def tokens(tmp_path):
    return TokenTable(tmp_path / "tokens")


async def two_tokens(site):
    return [await issue(site, each, "publish,subscribe") for each in ("greedy", "modest")]


async def test_a_token_leaves_shared_subscriptions_and_connections_for_others(autojump_clock, tokens):
    async with open_sites(tokens=tokens, connections_max=16) as (site,):
        greedy, modest = await two_tokens(site)
        clients = [await site.connect(password=greedy) for _ in range(15)]
        assert [each.reason for each in clients] == [0] * 14 + [0x97]
        assert [await clients[at % 2].subscribe(f"$share/{at}/a") for at in range(225)] == [2] * 224 + [0x97]
        assert await clients[2].subscribe("$share/0/a") == 2
        await site.subscriber("$share/other/a", password=modest)
        await clients[0].drop()
        await site.subscriber("$share/again/a", password=greedy)


@pytest.mark.parametrize("way", ["backlogs", "unread", "filters", "wills", "statuses", "ids", "incomplete"])
async def test_the_clients_of_a_token_leave_memory_for_others(autojump_clock, tokens, way):
    async with open_sites(tokens=tokens, memory_bytes_max=100_000) as (site,):
        (greedy, modest), space = await two_tokens(site), site.server.site.broker.space
        writer, clients = await site.connect(), []
        for at in range(40):
            will = {"wills": ("w", bytes(3_000)), "statuses": ("$SYS/w", b"")}.get(way)
            client = await site.connect(password=greedy, will=will, stream=site.open(is_lockstep=way == "unread"))
            clients.append(client)
            if way in ("backlogs", "unread"):
                await client.subscribe(f"{at}")
                await writer.publish(f"{at}", bytes(2_000), int(way == "backlogs"))
            elif way == "filters":
                await client.subscribe("a/" * 8)
            elif way == "statuses":
                await client.publish("$SYS/w", bytes(3_000), retain=True)
            elif way == "ids":
                await publish_all(client, "$SYS/a", 2, [b""] * 50)
            elif way == "incomplete":
                await client.send(client.publish_packet("a", bytes(700))[:-1])
        assert way == "incomplete" or 12_000 < space.free_bytes < 17_000
        other = await site.subscriber("b", password=modest)
        data = other.publish_packet("b", bytes(2_500), 1)
        for part in (data[:-1], data[-1:]):
            await other.send(part)
            await trio.sleep(1)
        assert await other.payloads() == [bytes(2_500)]
        for each in (*clients, other):
            await each.drop()
        assert space.free_bytes == 100_000


async def test_a_site_subscribes_only_to_what_its_clients_may_read(autojump_clock, tokens):
    async with open_sites(2, tokens=tokens) as (site, other):
        await site.subscriber("#", "device", password=await issue(site, "hall", "subscribe:a.>"), **PERSISTENT)
        seen = other.server.site.broker.federation.sites[site.node.peer_id].record
        assert seen.interest.names == ["a.>"]
        await tokens.revoke("hall")
        device = await site.connect("device", password=await issue(site, "hall", "subscribe:b"), **PERSISTENT)
        await trio.sleep(0.1)
        await (await other.connect()).publish("b", b"x", 1)
        assert await device.payloads(wait_s=10) == [b"x"]
        assert seen.interest.names == ["b"]
