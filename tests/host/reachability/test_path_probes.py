"""What this machine finds out about a path: on loopback, with a real QUIC listener."""

import socket

import pytest

from dep2p.host.host import LibP2PHost
from dep2p.host.reachability.path_probes import ask_udp, path_mtu
from dep2p.identity import Identity

pytestmark = pytest.mark.real


async def test_a_quic_listener_answers_a_datagram_and_a_silent_port_does_not() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        async with LibP2PHost.open(Identity.generate(), listen=["/ip4/127.0.0.1/udp/0/quic-v1"]) as host:
            addr = host.listen_addrs()[0]
            assert await ask_udp(addr, timeout_s=30) == "answered"
            assert await host.answers_udp(addr, timeout_s=30)
        port = silent.getsockname()[1]
        assert await ask_udp(f"/ip4/127.0.0.1/udp/{port}/quic-v1", timeout_s=0.3) == "silent"
    assert await ask_udp(f"/ip4/127.0.0.1/udp/{port}/quic-v1", timeout_s=30) == "closed"


@pytest.mark.parametrize("addr", ["", "x", "/ip4/127.0.0.1/tcp/4001", "/dns4/example.org/udp/4001/quic-v1"])
async def test_what_is_no_quic_address_answers_nothing(addr: str) -> None:
    assert await ask_udp(addr, timeout_s=30) == "silent"


def test_the_mtu_of_a_path_is_what_the_kernel_knows() -> None:
    found = path_mtu("/ip4/127.0.0.1/tcp/4001")
    assert found is None or found >= 1_280
    relay = Identity.generate().peer_id
    for addr in ("", "/dns4/example.org/tcp/4001", f"/ip4/127.0.0.1/tcp/4001/p2p/{relay}/p2p-circuit"):
        assert path_mtu(addr) is None


async def test_a_host_says_what_it_knows_of_its_network() -> None:
    async with LibP2PHost.open(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as host:
        state = host.network_state()
    assert (state.reachability.overall, state.reservations, state.service) == ("unknown", (), None)
    assert (state.relay, state.punches_tried, state.observed) == ("off", 0, ())
