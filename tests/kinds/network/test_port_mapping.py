"""A home whose router maps ports is reached directly, whatever kind of router it is, and again after that forgot it."""

from pathlib import Path

import msgspec
import pytest

from bench.network.daemons import LabDaemon, daemons_on, wait_for
from bench.network.gateway import GatewayServer, gateway_on
from bench.network.lab import Host, Lab
from dep2p.control.replies import PeerList

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

TCP, QUIC = "/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1"
OUTSIDE = "203.0.113.12"


def homes(lab: Lab, speaks: str) -> tuple[tuple[Host, Host, Host], GatewayServer]:
    """A machine on the internet, one behind a symmetric router, and one behind a symmetric router that maps ports."""
    outer = lab.switch("outer")
    public = lab.host("public", ["203.0.113.1/24"], outer)
    plain = lab.router("r1", "symmetric", outer, outside=["203.0.113.11/24"], inside=["192.168.1.1/24"])
    mapping = lab.router("r2", "symmetric", outer, outside=[f"{OUTSIDE}/24"], inside=["192.168.2.1/24"])
    ann = lab.host("ann", ["192.168.1.10/24"], plain.inside, gateways=["192.168.1.1"])
    bob = lab.host("bob", ["192.168.2.10/24"], mapping.inside, gateways=["192.168.2.1"])
    return (public, ann, bob), gateway_on(mapping, "192.168.2.1", (speaks,))


def addrs_of(daemon: LabDaemon, peer: str) -> list[str]:
    """The remote addresses of the connections to a peer."""
    listed = msgspec.json.decode(daemon.run("peer", "ls", "--json").stdout, type=PeerList)
    return [one.addr for each in listed.peers if each.peer == peer for one in each.connections]


@pytest.mark.long
@pytest.mark.parametrize(
    ("listen", "speaks"), [(TCP, "pcp"), (QUIC, "nat-pmp"), (TCP, "upnp")], ids=["tcp-pcp", "quic-nat-pmp", "tcp-upnp"]
)
def test_a_home_behind_a_symmetric_router_is_reached_by_its_mapping(
    lab: Lab, tmp_path: Path, listen: str, speaks: str
) -> None:
    machines, gateway = homes(lab, speaks)
    with gateway, daemons_on(tmp_path, *machines) as (middle, ann, bob):
        for each in (middle, ann, bob):
            each.start("--set", "node.relay=off", listen=[listen])
        for each in (middle, ann, bob):
            each.wait_started()
        wait_for("the mapping", lambda: bool(gateway.router.mappings))
        middle.run("realm", "new", "team")
        invite = middle.run("realm", "invite", "team", "--uses", "2").stdout
        for each in (ann, bob):
            each.run("realm", "join", "-", stdin=invite)
        bob.background("reply", "greet", "--command", "printf 'hi from bob'")
        bob_id = bob.peer_id

        def is_answered() -> bool:
            return ann.run("request", bob_id, "greet", "x", "-t", "5", is_checked=False).stdout.strip() == "hi from bob"

        wait_for("Bob's answer to Ann, without a relay", is_answered)
        assert any(OUTSIDE in addr for addr in addrs_of(ann, bob_id))
        assert f"the router maps /ip4/{OUTSIDE}" in bob.log()

        asked = list(gateway.router.asked)
        bob.stop()
        wait_for("the deletion", lambda: not gateway.router.mappings)
        assert any("unmap" in each or "Delete" in each for each in gateway.router.asked[len(asked) :])


@pytest.mark.long
def test_two_homes_need_no_public_member_when_one_router_maps(lab: Lab, tmp_path: Path) -> None:
    machines, gateway = homes(lab, "pcp")
    with gateway, daemons_on(tmp_path, *machines[1:]) as (ann, bob):
        for each in (ann, bob):
            each.start()
        for each in (ann, bob):
            each.wait_started()
        wait_for("the mapping", lambda: "the router maps" in bob.log())
        bob.run("realm", "new", "team")
        ann.run("realm", "join", "-", stdin=bob.run("realm", "invite", "team").stdout)
        wait_for("Bob as Ann's relay", lambda: "through the relay" in ann.log())


@pytest.mark.parametrize("speaks", ["pcp", "upnp"])
@pytest.mark.long
def test_a_mapping_comes_again_after_the_router_forgot_it(lab: Lab, tmp_path: Path, speaks: str) -> None:
    machines, gateway = homes(lab, speaks)
    with gateway, daemons_on(tmp_path, machines[2]) as (bob,):
        gateway.router.started_s -= 9_000
        bob.start(listen=[TCP])
        bob.wait_started()
        wait_for("the mapping", lambda: bool(gateway.router.mappings))
        gateway.router.restart()
        assert not gateway.router.mappings
        bob.host.run("ip", "addr", "add", "192.168.2.77/24", "dev", "eth0")  # a change of the network: asked at once
        wait_for("the mapping after the restart", lambda: bool(gateway.router.mappings))
        assert gateway.router.mappings == {("tcp", 4001): ("192.168.2.10", 4001)}
