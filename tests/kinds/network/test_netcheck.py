"""`dep2p netcheck` of real daemons: behind routers of two kinds, with public members and without one."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from bench.network.daemons import LabDaemon, daemons_on, wait_for
from bench.network.lab import Host, Lab, Switch
from bench.network.translation import Kind
from dep2p.protocols.netcheck.report import MemberPath, NetworkReport

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

TCP, QUIC = "/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1"


def home(lab: Lab, outer: Switch, name: str, number: int, kind: Kind) -> Host:
    router = lab.router(
        f"r{number}", kind, outer, outside=[f"203.0.113.1{number}/24"], inside=[f"192.168.{number}.1/24"]
    )
    return lab.host(name, [f"192.168.{number}.10/24"], router.inside, gateways=[f"192.168.{number}.1"])


def netcheck(daemon: LabDaemon) -> NetworkReport:
    return msgspec.json.decode(daemon.run("netcheck", "--json").stdout, type=NetworkReport)


def path_to(report: NetworkReport, peer: str) -> MemberPath | None:
    return next((each for realm in report.realms for each in realm.members if each.peer == peer), None)


def kinds_of(report: NetworkReport) -> list[str]:
    return [each.nat for each in report.network.transports]


def nat_of(report: NetworkReport, transport: str) -> str:
    return next((each.nat for each in report.network.transports if each.transport == transport), "unknown")


def two_homes(lab: Lab, kind: Kind) -> list[Host]:
    """Two machines on the internet, and two behind routers of one kind."""
    outer = lab.switch("outer")
    hosts = [lab.host(f"p{number}", [f"203.0.113.{number}/24"], outer) for number in (1, 2)]
    return [*hosts, home(lab, outer, "ann", 1, kind), home(lab, outer, "bob", 2, kind)]


def join(daemons: Sequence[LabDaemon], *listen: str) -> None:
    """Start all, of whom the first two relay, and let them join a realm of the first one."""
    for each in daemons:
        each.start(listen=listen)
    for each in daemons:
        each.wait_started()
    daemons[0].run("realm", "new", "team")
    invite = daemons[0].run("realm", "invite", "team", "--uses", str(len(daemons))).stdout
    for each in daemons[1:]:
        each.run("realm", "join", "-", stdin=invite)


@pytest.mark.long
def test_members_behind_symmetric_routers_are_relayed_and_netcheck_says_so(lab: Lab, tmp_path: Path) -> None:
    with daemons_on(tmp_path, *two_homes(lab, "symmetric")) as (p1, p2, ann, bob):
        join((p1, p2, ann, bob), TCP)
        bob_id = bob.peer_id
        wait_for("Bob's symmetric router", lambda: nat_of(netcheck(bob), "tcp") == "endpoint-dependent")
        wait_for("a test of Bob's reach", lambda: "reach private" in bob.run("netcheck").stdout)

        def is_relayed() -> bool:
            found = path_to(netcheck(ann), bob_id)
            return found is not None and found.path == "relayed" and found.words is not None

        wait_for("Bob over a relay", is_relayed)
        report = netcheck(ann)
        to_bob = path_to(report, bob_id)
        assert to_bob is not None and to_bob.relay in (p1.peer_id, p2.peer_id) and to_bob.mtu_bytes is None
        direct = [path_to(report, each.peer_id) for each in (p1, p2)]
        assert [(each.path, each.transport, each.mtu_bytes) for each in direct if each] == [("direct", "tcp", 1500)] * 2
        assert report.clock.members == 3 and abs(report.clock.ahead_ms or 0.0) < 1_000
        assert "symmetric" in [each.kind for each in netcheck(bob).advice]
        shown = bob.run("netcheck").stdout
        assert "NAT       tcp   symmetric NAT; reach private" in shown and max(map(len, shown.splitlines())) <= 80
        assert "symmetric NAT" in bob.run("status").stdout
        assert "symmetric" in bob.run("doctor").stdout
        assert f"relayed via 12D3KooW…{to_bob.relay[-4:]} tcp" in ann.run("realm", "members").stdout


@pytest.mark.long
def test_members_behind_cone_routers_are_reached_directly_and_netcheck_says_so(lab: Lab, tmp_path: Path) -> None:
    with daemons_on(tmp_path, *two_homes(lab, "restricted")) as (p1, p2, ann, bob):
        join((p1, p2, ann, bob), TCP, QUIC)
        bob_id = bob.peer_id

        def is_direct() -> bool:
            found = path_to(netcheck(ann), bob_id)
            return found is not None and found.path == "direct" and found.words is not None

        wait_for("a direct path", is_direct)
        wait_for("Ann's cone", lambda: "endpoint-independent" in kinds_of(netcheck(ann)))
        report = netcheck(ann)
        assert report.udp == "passes" and "endpoint-dependent" not in kinds_of(report)
        to_bob = path_to(report, bob_id)
        assert to_bob is not None and to_bob.words is not None
        assert ann.peer_id in [link.peer for link in to_bob.words.links if link.path == "direct"]


@pytest.mark.long
def test_without_a_public_member_netcheck_and_doctor_say_what_is_missing(lab: Lab, tmp_path: Path) -> None:
    outer = lab.switch("outer")
    homes = [home(lab, outer, name, number, "restricted") for number, name in enumerate(("ann", "bob"), 1)]
    with daemons_on(tmp_path, *homes) as (ann, bob):
        for each in (ann, bob):
            each.start(listen=[TCP])
        for each in (ann, bob):
            each.wait_started()
        ann.run("realm", "new", "team")
        invited = ann.run("realm", "invite", "team")
        assert "a publicly reachable member" in invited.stderr and "docs/howto/behind-a-router.md" in invited.stderr
        joined = bob.run("realm", "join", "-", stdin=invited.stdout)
        assert "no member of the realm is connected" in joined.stderr
        assert "docs/howto/behind-a-router.md" in joined.stderr
        for each in (ann, bob):
            kinds = [one.kind for one in netcheck(each).advice]
            assert "no_relay" in kinds
            doctor = each.run("doctor").stdout
            assert "docs/howto/behind-a-router.md" in doctor and "forward a port" in doctor
        assert "give others an invite" not in bob.run("doctor").stdout


@pytest.mark.long
def test_an_office_behind_a_firewall_is_told_of_port_443(lab: Lab, tmp_path: Path) -> None:
    """Before it has ever reached the public member, and after."""
    outer = lab.switch("outer")
    hosts = lab.host("hub", ["203.0.113.1/24"], outer), home(lab, outer, "ann", 1, "strict")

    def firewall(verb: str) -> None:
        hosts[0].run("ip", "route", verb, "blackhole", "203.0.113.11")

    def assert_advised() -> None:
        wait_for("the advice", lambda: "blocked" in [each.kind for each in netcheck(ann).advice])
        for command in ("netcheck", "doctor"):
            shown = " ".join(ann.run(command, is_checked=False).stdout.split())
            assert "port 443" in shown and "forward a port" not in shown and "has a public address" not in shown

    with daemons_on(tmp_path, *hosts) as (hub, ann):
        firewall("add")
        join((hub, ann), TCP)
        assert_advised()
        firewall("del")
        ann.run("peer", "connect", f"/ip4/203.0.113.1/tcp/4001/p2p/{hub.peer_id}")
        wait_for("Ann's relay", lambda: bool(netcheck(ann).network.relays))
        assert "blocked" not in [each.kind for each in netcheck(ann).advice]
        firewall("add")
        assert_advised()
