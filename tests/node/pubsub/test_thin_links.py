"""Devices that sleep, are slow, or are far away."""

import math
import os
import shutil
from dataclasses import replace

import pytest
import trio

from dep2p import Identity, InviteTerms, Limits, Node, Realm
from dep2p.errors import NoPeersSubscribedError
from dep2p.host.interface import PeerConnected
from dep2p.testing import MemoryNetwork
from dep2p.testing.proxy import FaultProxy
from tests.node.pubsub.hub_changes_setup import hubs_of, open_site, two_hubs
from tests.node.pubsub.nodes import until
from tests.node.pubsub.topologies_setup import echo, realm_of
from tests.outboxes import with_outbox


class ThinLinks(MemoryNetwork):
    """``thin`` has the one-way delay and the rate of some peers' links."""

    def __init__(self):
        super().__init__()
        self.thin = {}

    def host(self, *arguments):
        def measure(event):
            if (link := self.thin.get(host.peer_id)) and isinstance(event, PeerConnected):
                event.connection.rtt_s = event.connection.twin.rtt_s = 2 * link[0]

        host = super().host(*arguments)
        host.subscribe(measure)
        return host

    def post(self, sender, receiver, *others):
        self.latency_s, self.bytes_per_s = self.thin.get(sender) or self.thin.get(receiver) or (0.02, math.inf)
        super().post(sender, receiver, *others)


def padded(number, size_bytes):
    return b"%d" % number + bytes(b" \t\n\r"[each % 4] for each in os.urandom(size_bytes))


@pytest.mark.parametrize("link", [(0.3, 8_000), (1.5, 1_000)], ids=str)
async def test_a_leaf_keeps_messages_until_the_certificate_behind_them_arrives(autojump_clock, link):
    async with open_site() as site:
        site.network = ThinLinks()
        hub = await site.add()
        server, device = [await site.add(hub, leaf=True) for _ in range(2)]
        got = await site.read(device, "commands.>")
        site.network.thin[device.peer_id] = link
        for number in range(10):
            await server.publish("commands.settings", padded(number, 10_000))
            await trio.sleep(0.02)
        await trio.sleep(200)
        assert got == list(range(10))


@pytest.mark.long_except("leaf of another hub")
@pytest.mark.parametrize("author", ["leaf of the same hub", "leaf of another hub", "full member"])
async def test_a_slow_device_delays_no_other_and_gets_everything_in_order(autojump_clock, author):
    async with open_site() as site:
        site.network, site.options = ThinLinks(), {"limits": Limits(pubsub_out_bytes_max=4 << 20)}
        hubs, (slow, elsewhere) = await two_hubs(site)
        fast, beside = [await site.add(hubs[0], leaf=True, cut_from=[hubs[1]]) for _ in range(2)]
        server = {"leaf of the same hub": beside, "leaf of another hub": elsewhere}.get(author, site.nodes[0])
        firmware, commands = await site.read(slow, "slow.>"), await site.read(fast, "fast.>")
        site.network.thin[slow.peer_id], padding = (0.02, 80_000), padded(0, 50_000)[1:]

        async def send_firmware():
            for number in range(300):
                await server.publish(f"slow.{number % 2}", b"%d" % number + padding)

        site.nursery.start_soon(send_firmware)
        for number in range(10):
            await trio.sleep(10)
            await server.publish("fast.valve", b"%d" % number)
            await until(lambda: number in commands, within_s=2)  # noqa: B023
        await trio.sleep(200)
        assert firmware == list(range(300))


async def test_a_hub_takes_what_is_on_its_way_to_a_device_that_turns_slow(autojump_clock):
    async with open_site() as site:
        site.network, site.options = ThinLinks(), {"limits": Limits(pubsub_out_bytes_max=1 << 20)}
        hub = await site.add()
        server, slow, fast = [await site.add(hub, leaf=True) for _ in range(3)]
        firmware, commands = await site.read(slow, "slow"), await site.read(fast, "fast")
        site.network.thin[slow.peer_id], padding = (0.02, 20_000), padded(0, 20_000)[1:]

        async def send_firmware():
            for number in range(150):
                await server.publish("slow", b"%d" % number + padding)

        site.nursery.start_soon(send_firmware)
        for number in range(20):
            await trio.sleep(0.5)
            with trio.fail_after(2):
                await server.publish("fast", b"%d" % number)
                await until(lambda: number in commands)  # noqa: B023
        await trio.sleep(200)
        assert firmware == list(range(150))


@pytest.mark.long_except("error-0.15", "ok-1.5")
@pytest.mark.parametrize("latency_s", [0.15, 1.5])
@pytest.mark.parametrize("on_no_peers", ["error", "queue", "ok"])
async def test_a_leaf_that_publishes_and_stops_has_sent_its_message(autojump_clock, on_no_peers, latency_s):
    async with open_site() as site:
        hub = await site.add()
        got, host = await site.read(hub, "flow"), site.network.host()
        invite = Realm.from_invite(await hub.governance().invite(InviteTerms(is_leaf=True)))
        site.network.latency_s = latency_s
        async with Node.open(
            invite.realm.with_bootstrap(invite.addrs), host=host, identity=host.identity, outbox="memory"
        ) as device:
            await device.publish("flow", b"0", on_no_peers=on_no_peers)
        await trio.sleep(0.01)
        assert got == [0]


@pytest.mark.long_except("0.4")
@pytest.mark.parametrize("latency_s", [0.05, 0.4])
async def test_a_waking_leaf_dials_one_hub_and_sends_its_reliable_reading_before_it_stops(
    autojump_clock, tmp_path, latency_s
):
    async with open_site() as site:
        hubs, (leaf, _) = await two_hubs(site)
        got, network = await site.read(hubs[0], "flow"), site.network
        realm = leaf.membership().realm.with_bootstrap([each.host.addr for each in (site.nodes[0], *hubs)])
        leaf.host.kill()
        for number in range(3):
            host, events = network.host(leaf.identity), []
            host.subscribe(events.append)
            async with Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path) as device:
                await device.publish_reliably("flow", b"%d" % number)
                await trio.sleep(0 if number else 60)
            host.kill()
            network.latency_s = latency_s
            await trio.sleep(60)
        assert got == [0, 1, 2]
        assert {each.connection.peer for each in events} == {hubs[0].peer_id}


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_leaf_that_finds_no_hub_says_so_soon(autojump_clock, caplog, is_silent):
    network = MemoryNetwork()
    hub, host = network.host(), network.host()
    network.partition(hub.peer_id, host.peer_id) if is_silent else hub.kill()
    async with Node.open(
        Realm.generate("farm"), host=host, identity=host.identity, bootstrap=[hub.addr], leaf=True, outbox="memory"
    ) as leaf:
        with pytest.raises(NoPeersSubscribedError), trio.fail_after(8 if is_silent else 0.2):
            await leaf.publish("flow", b"0")
        assert (await leaf.publish("flow", b"1", on_no_peers="queue")).queued
    assert "stops before 1 messages" in caplog.text


async def exchange(server, device, got):
    server.on_request("echo")(echo)
    await device.publish("flow", b"0")
    await (await device.publish_reliably("flow", b"1")).wait()
    assert await device.request(server.peer_id, "echo", b"hello") == b"hello"
    assert sorted(got) == [0, 1]


async def test_a_round_trip_of_three_seconds_works(autojump_clock):
    async with open_site() as site:
        hub = await site.add(relay=True)
        server = await site.add(hub, leaf=True)
        got = await site.read(server, "flow")
        site.network.latency_s = 1.5
        with trio.fail_after(240):
            await exchange(server, await site.add(hub, leaf=True), got)


async def read_history(server, device):
    await server.queues.of().create("history", {"capture": "flow"})
    await trio.sleep(5)
    for number in range(40):
        await (await server.publish_reliably("flow", b"%d " % number + os.urandom(25_000))).wait()
    async with device.subscribe("flow", since_s=3_600) as messages:
        assert [int((await anext(messages)).body[:2]) for _ in range(40)] == list(range(40))


async def use_retained(server, device):
    await server.publish("state.wanted", body := os.urandom(400_000), retain=True)
    await device.publish("reported", b"on", retain=True)
    async with device.subscribe("state.>", retained=True) as messages:
        assert (await anext(messages)).body == body


async def use_queue(server, device, nodes=()):
    await server.queues.of().create("jobs", nodes=nodes)
    await server.queues.of().create_channel("jobs", "workers")
    await trio.sleep(10)
    jobs = (await device.queues.find("jobs")).queue("jobs")
    await jobs.publish(b"job")
    (job,) = await jobs.simple_consumer("workers").receive(wait_s=10)
    assert (job.body, job.attempts) == (b"job", 1)


async def use_distributed_queue(server, device):
    await use_queue(server, device, [server.peer_id])


@pytest.mark.long_except("use_distributed_queue")
@pytest.mark.parametrize("use", [read_history, use_retained, use_queue, use_distributed_queue])
async def test_stored_messages_cross_64_kbit_with_a_round_trip_of_three_seconds(autojump_clock, tmp_path, use):
    async with open_site() as site:
        site.network = ThinLinks()
        hub = await site.add(relay=True)
        server = await site.add(hub, data_dir=tmp_path)
        site.network.thin[Identity(bytes([3]) * 32).peer_id] = 1.5, 8_000
        with trio.fail_after(600):
            device = await site.add(hub, leaf=True)
            await until(lambda: hubs_of(device), within_s=120)
            await use(server, device)


@pytest.mark.real
@pytest.mark.long
async def test_a_round_trip_of_three_seconds_works_on_real_hosts():
    identity = Identity.generate()
    realm = Realm.governed("farm", admin=identity.peer_id, authority=Identity.generate())
    options = {"port_mapping": "off", "lossy_paths": "off"}
    async with (
        Node.open(realm, identity=identity, **with_outbox(options)) as hub,
        FaultProxy.open() as link,
        open_site() as site,
    ):
        link.delay_s, link.bytes_per_s = 1.5, 8_000
        port = await link.forward("127.0.0.1", int(hub.listen_addrs()[0].split("/")[4]))
        invite = Realm.from_invite(await hub.governance().invite(InviteTerms(is_leaf=True)))
        invited = replace(invite.realm, bootstrap=(f"/ip4/127.0.0.1/tcp/{port}/p2p/{hub.peer_id}",))
        got = await site.read(hub, "flow")
        async with Node.open(invited, listen=[], **with_outbox(options)) as device:
            await exchange(hub, device, got)
        assert link.counters["connections"] == 1


@pytest.mark.parametrize("successor", ["member", "removed member"])
async def test_a_sleeping_leaf_accepts_only_a_member_at_its_hubs_address(autojump_clock, tmp_path, successor):
    async with open_site() as site:
        admin = await site.add(relay=True)
        old, new = await site.add(admin, relay=True), None
        if successor == "removed member":
            new = await site.add(admin)
            for other in (admin, old):
                site.network.partition(new.peer_id, other.peer_id)
            await admin.governance().remove(new.peer_id)
        leaf = await site.add(old, leaf=True, cut_from=[admin], data_dir=tmp_path / "before")
        await trio.sleep(30)
        for each in (leaf, old):
            each.host.kill()
        await admin.governance().remove(old.peer_id)
        new = new or await site.add(admin, relay=True)
        new.host.addr = old.host.addr.replace(old.peer_id, new.peer_id)
        data_dir = shutil.copytree(tmp_path / "before", tmp_path / "after")
        leaf = await site.start(site.network.host(leaf.identity), leaf.membership().realm, data_dir=data_dir)
        await trio.sleep(60)
        assert hubs_of(leaf) == ((new.peer_id,) if successor == "member" else ())


async def test_full_members_leave_a_hub_that_has_run_out_of_connections(autojump_clock):
    async with open_site() as site:
        nodes = await realm_of(site, 11)
        hub = next(each for each in nodes[1:] if each.pubsub().hubs.is_hub)
        hub.host.is_full = True
        await trio.sleep(120)
        assert len(hub.host.connections()) <= 3


async def test_a_full_member_enrols_through_a_member_that_is_no_admin(autojump_clock):
    async with open_site() as site:
        admin = await site.add()
        await site.add(admin)
        invite, host = Realm.from_invite(await admin.governance().invite(InviteTerms())), site.network.host()
        site.network.partition(host.peer_id, admin.peer_id)
        node = await site.start(host, invite.realm.with_bootstrap(invite.addrs))
        await until(lambda: hubs_of(node), within_s=60)
