"""Networks of mobile carriers: IPv6 only, paths that drop large packets, and traffic that costs money."""

import shutil
import socket
from dataclasses import replace

import pytest
import trio
import trio.testing

from bench.network.lab import run_in
from dep2p import Limits, Node, Realm
from dep2p.errors import Dep2pError
from tests.host.conftest import eventually

pytestmark = [pytest.mark.real, pytest.mark.timeout(90)]


class Resolver:
    """Gives every name one address, or none."""

    def __init__(self, ip):
        self.ip = ip

    async def getaddrinfo(self, host, port, family=0, kind=0, proto=0, flags=0):
        if self.ip is None:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return socket.getaddrinfo(self.ip, port, family, kind, proto, socket.AI_NUMERICHOST)


@pytest.mark.long_except("2001:db8:64::-2001:db8:64::c000:aa-tcp/4001", "64:ff9b::-None-udp/4001/quic-v1")
@pytest.mark.parametrize("transport", ["tcp/4001", "tcp/4001/ws", "udp/4001/quic-v1"])
@pytest.mark.parametrize(("prefix", "answer"), [("2001:db8:64::", "2001:db8:64::c000:aa"), ("64:ff9b::", None)])
def test_an_ipv4_address_is_dialed_through_nat64(lab, transport, prefix, answer):
    machine, translated = lab.machine("phone"), f"{prefix}c000:201"
    machine.run("ip", "addr", "add", translated, "dev", "lo")
    machine.run("ip", "-6", "route", "add", "local", "default", "dev", "lo")

    async def body():
        trio.socket.set_custom_hostname_resolver(Resolver(answer))
        async with Node.open(listen=[f"/ip6/{translated}/{transport}"]) as hub, Node.open() as phone:
            connection = await phone.host.dial(hub.peer_id, [f"/ip4/192.0.2.1/{transport}"])
            assert connection.remote_addr == f"/ip4/192.0.2.1/{transport}"

    run_in(machine.namespace, lambda: trio.run(body))


@pytest.mark.needs(shutil.which("nft"), reason="nftables is not installed")
@pytest.mark.parametrize("transport", ["tcp/4001", "tcp/4001/ws"])
@pytest.mark.parametrize("direction", ["dport", "sport"])
@pytest.mark.parametrize("device_interval_s", [1, 3])
@pytest.mark.long_except("3-dport-tcp/4001/ws")
def test_a_dial_by_name_survives_a_black_hole_in_either_direction(lab, transport, direction, device_interval_s):
    machine, size = lab.machine("site"), 20_000
    machine.run("ip", "link", "set", "lo", "mtu", "1500", "gso_max_segs", "1")
    rule = f"tcp {direction} 4001 meta length > 1400 drop"
    machine.run("nft", f"table ip path {{ chain hole {{ type filter hook input priority 0; {rule}; }}; }}")
    limits = Limits(liveness_interval_s=1, liveness_timeout_s=1.5)

    async def echo(stream):
        while data := await stream.read():
            await stream.write(data)

    async def is_echoed(device, hub):
        try:
            connection = await device.host.dial(hub.peer_id, [f"/dns4/hub.example/{transport}"])
            stream, received = await connection.open_stream("/echo"), 0
            await stream.write(bytes(size))
            while received < size and (data := await stream.read()):
                received += len(data)
        except Dep2pError:
            await eventually(lambda: not device.host.connections())
            return False
        return received == size

    async def body():
        trio.socket.set_custom_hostname_resolver(Resolver("127.0.0.1"))
        async with (
            Node.open(listen=[f"/ip4/127.0.0.1/{transport}"], limits=limits) as hub,
            Node.open(limits=replace(limits, liveness_interval_s=device_interval_s)) as device,
        ):
            hub.host.set_stream_handler("/echo", echo)
            assert not await is_echoed(device, hub)
            assert any([await is_echoed(device, hub) for _ in range(4)])

    run_in(machine.namespace, lambda: trio.run(body))


def test_a_leaf_at_a_public_address_reserves_once_and_relays_for_nobody(lab):
    machine, realm = lab.machine("internet"), Realm.generate("fleet")
    machine.run("ip", "addr", "add", "192.0.2.1/24", "dev", "lo")

    async def body():
        async with (
            Node.open(realm, listen=["/ip4/192.0.2.1/tcp/0"]) as one,
            Node.open(realm, listen=["/ip4/192.0.2.2/tcp/0"], bootstrap=one.listen_addrs()) as other,
            Node.open(
                replace(realm, is_leaf=True),
                listen=["/ip4/192.0.2.3/tcp/0"],
                bootstrap=one.listen_addrs() + other.listen_addrs(),
            ) as leaf,
        ):
            for hub in (one, other):
                await eventually(
                    lambda hub=hub: any(each.leaf_end == "remote" for each in hub.host.connections(leaf.peer_id))
                )
            await eventually(lambda: leaf.host.network_state().reservations)
            await trio.testing.wait_all_tasks_blocked(0.05)
            state = leaf.host.network_state()
            assert len(state.reservations) == 1 and not state.service.serves

    run_in(machine.namespace, lambda: trio.run(body))


class TwoRecords:
    async def getaddrinfo(self, host, port, family=0, kind=0, proto=0, flags=0):
        return [each for ip in ("::1", "127.0.0.1") for each in socket.getaddrinfo(ip, port, 0, kind, proto)]


@pytest.mark.parametrize("transport", ["tcp/4001", "tcp/4001/ws", "udp/4001/quic-v1"])
def test_the_ipv4_address_of_a_name_is_tried_when_another_node_answers_over_ipv6(lab, transport):
    async def body():
        trio.socket.set_custom_hostname_resolver(TwoRecords())
        async with (
            Node.open(listen=[f"/ip4/127.0.0.1/{transport}"]) as hub,
            Node.open(listen=[f"/ip6/::1/{transport}"]),
            Node.open() as home,
        ):
            connection = await home.host.dial(hub.peer_id, [f"/dns/hub.example/{transport}"])
            assert (connection.peer, connection.remote_addr) == (hub.peer_id, f"/dns/hub.example/{transport}")

    run_in(lab.machine("site").namespace, lambda: trio.run(body))
