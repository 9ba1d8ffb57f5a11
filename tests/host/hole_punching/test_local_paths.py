"""Two members of one local network that have met on the relay find each other there."""

from ipaddress import ip_interface

import pytest
import trio

from dep2p import Limits
from dep2p.host.hole_punching import local_paths
from dep2p.protocols.hole_punching.targets import TARGETS_MAX, local_targets
from tests.host.long_jobs_setup import greet, quiet_jobs
from tests.host.wires import open_wires, paths

AT_HOME = [ip_interface("192.168.4.9/22")]


@pytest.fixture
def interfaces(monkeypatch):
    own = list(AT_HOME)
    monkeypatch.setattr(local_paths, "own_interfaces", lambda: own)
    return own


async def neighbours(wires, **options):
    """Return two members that have met on the relay, first the one that has dialed."""
    await wires.start()
    ann, bob = await wires.start(ip="192.168.4.2", **options), await wires.start(ip="192.168.5.3", **options)
    await trio.sleep(5)
    await greet(ann, bob)
    await trio.sleep(1)
    (relayed,) = ann.host.connections(bob.peer_id)
    assert relayed.circuit is not None
    return (ann, bob) if relayed.direction == "outbound" else (bob, ann)


@pytest.mark.parametrize("side", [0, 1], ids=["the caller", "the called"])
async def test_either_member_finds_the_other(autojump_clock, interfaces, side):
    async with open_wires() as wires:
        both = await neighbours(wires)
        wires.firewalled.add(both[side].peer_id)
        wires.open_direct_paths()
        await trio.sleep(75)
        assert paths(*both) == ["direct"]


async def test_an_address_is_dialed_only_while_it_is_in_a_subnet_of_this_machine(autojump_clock, interfaces):
    interfaces[:] = [ip_interface("10.1.1.7/24")]
    async with open_wires() as wires:
        ann, bob = await neighbours(wires)
        async with quiet_jobs(ann, bob):
            wires.open_direct_paths()
            await trio.sleep(200)
            assert paths(ann, bob) == ["relayed"]
            interfaces[:] = AT_HOME
            ann.host._on_network_change("new: 192.168.4.2")
            await trio.sleep(2)
            assert "direct" in paths(ann, bob)


async def test_an_idle_pair_does_not_hurry(autojump_clock, interfaces):
    async with open_wires() as wires:
        ann, bob = await neighbours(wires, limits=Limits(link_idle_timeout_s=0))
        await trio.sleep(60)
        wires.dials.clear()
        await trio.sleep(1_000)
        assert 1 <= wires.dials.count((ann.peer_id, bob.peer_id)) <= 3


def test_only_private_addresses_of_other_machines_in_a_subnet_are_targets():
    own = [*AT_HOME, ip_interface("172.17.0.1/16"), ip_interface("10.8.0.2/32"), ip_interface("203.0.113.9/24")]
    near = "/ip4/192.168.7.1/tcp/4001"
    others = [f"/ip4/{ip}/tcp/4001" for ip in ("192.168.8.1", "172.17.0.1", "10.8.0.3", "203.0.113.1", "127.0.0.1")]
    assert local_targets([*others, f"{near}/p2p/R/p2p-circuit", "junk", f"{near}/p2p/A", near], own) == (near,)
    assert len(local_targets([f"/ip4/192.168.4.1/tcp/{port}" for port in range(1, 99)], own)) == TARGETS_MAX
