"""A node checks its network together with members, in memory."""

from dataclasses import replace

import pytest
import trio
import trio.testing

from dep2p import Node, NotInRealmError
from dep2p.calls.credentials import Realm
from dep2p.errors import HandlerError, ProtocolError, RateLimitedError
from dep2p.host.interface import CircuitUse
from dep2p.node.wiring.network_check import LARGE_S, NetworkCheck
from dep2p.node.wiring.network_reports import NetworkReports
from dep2p.protocols.netcheck.member_report import ASK_BYTES_MAX, NETWORK_NAME, decode_report
from dep2p.protocols.netcheck.report import MemberPath, NetworkReport
from dep2p.protocols.netcheck.state import HeldReservation, NetworkState, RelayService
from dep2p.protocols.reachability.model import NatKind, Reachability, ReachabilityReport, TransportReachability
from dep2p.testing import MemoryHost, open_nodes

Clock = trio.testing.MockClock


def host_of(node: Node) -> MemoryHost:
    assert isinstance(node.host, MemoryHost)
    return node.host


async def up(*nodes: Node) -> None:
    """Wait until each of the nodes has verified all others."""
    with trio.fail_after(60):
        while not all(sum(each.state == "up" for each in node.members()) == len(nodes) - 1 for node in nodes):  # noqa: ASYNC110
            await trio.sleep(0.1)


def of(report: NetworkReport, node: Node) -> MemberPath:
    (found,) = [member for realm in report.realms for member in realm.members if member.peer == node.peer_id]
    return found


def behind_a_router(node: Node) -> None:
    transport = TransportReachability("tcp", Reachability.PRIVATE, NatKind.ENDPOINT_DEPENDENT)
    host_of(node).network_said = NetworkState(
        reachability=ReachabilityReport(Reachability.PRIVATE, (transport,), (), trio.current_time()), relay="auto"
    )


async def test_each_member_is_asked_for_its_clock_and_its_own_words(autojump_clock: Clock) -> None:
    async with open_nodes(3) as (ann, bob, eve):
        await up(ann, bob, eve)
        behind_a_router(bob)
        eve.services().clocks.set_wall(lambda: trio.current_time() + 90.0)
        for node in (ann, bob):
            node.services().clocks.set_wall(trio.current_time)
        report = await ann.netcheck()
        assert report.peer_id == ann.peer_id and [realm.realm for realm in report.realms] == ["test"]
        to_bob, to_eve = of(report, bob), of(report, eve)
        assert (to_bob.path, to_bob.transport, to_bob.large, to_bob.error) == ("direct", "tcp", "pass", "")
        assert to_bob.rtt_ms is not None and to_bob.rtt_ms > 0
        assert to_bob.words is not None and to_bob.words.reachability == "private"
        assert [(each.transport, each.nat) for each in to_bob.words.transports] == [("tcp", "endpoint-dependent")]
        assert {link.peer for link in to_bob.words.links} == {ann.peer_id, eve.peer_id}
        assert to_eve.clock_ahead_ms == pytest.approx(90_000, abs=100)
        assert report.clock.members == 2 and report.clock.ahead_ms == pytest.approx(-45_000, abs=100)
        assert "clock" in [each.kind for each in report.advice]


async def test_a_member_that_is_gone_is_not_reached_and_says_why(autojump_clock: Clock) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        host_of(bob).kill()
        await trio.sleep(5)
        report = await ann.netcheck(timeout_s=2)
        gone = of(report, bob)
        assert gone.path == "none" and gone.error and gone.words is None
        assert "unreached" in [each.kind for each in report.advice]


async def test_large_messages_that_get_lost_are_told_from_a_member_that_is_slow(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        network = host_of(ann).network
        post = network.post

        def without_full_packets(sender: str, receiver: str, deliver: object, size_bytes: int = 0) -> None:
            if size_bytes < 1_300:
                post(sender, receiver, deliver, size_bytes)  # type: ignore[arg-type]  # passed on as it came

        monkeypatch.setattr(network, "post", without_full_packets)
        began_s = trio.current_time()
        report = await ann.netcheck()
        assert of(report, bob).words is not None and of(report, bob).large == "lost"
        assert trio.current_time() - began_s >= LARGE_S
        assert "mtu" in [each.kind for each in report.advice]


async def test_a_relayed_member_is_reached_through_its_relay(autojump_clock: Clock) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        (connection,) = host_of(ann).connections(bob.peer_id)
        connection.remote_addr = f"/ip4/192.0.2.1/udp/4001/quic-v1/p2p/{ann.peer_id}/p2p-circuit"
        connection.circuit = CircuitUse(ann.peer_id, True)
        connection.is_limited = True
        found = of(await ann.netcheck(), bob)
        assert (found.path, found.transport, found.relay) == ("relayed", "quic", ann.peer_id)
        assert found.large == "unknown", "a relay that carries little is not filled"


async def test_no_realm_several_realms_and_one_that_the_node_is_not_in(autojump_clock: Clock) -> None:
    async with Node.open() as lonely:
        report = await lonely.netcheck()
        assert report.realms == () and report.advice[0].kind == "no_realm"
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        await ann.join_realm(Realm.generate("other"))
        assert [realm.realm for realm in (await ann.netcheck()).realms] == ["test", "other"]
        assert [realm.realm for realm in (await ann.netcheck(realm="other")).realms] == ["other"]
        with pytest.raises(NotInRealmError):
            await ann.netcheck(realm="none")


async def test_an_ask_is_bounded_in_size_and_rate(autojump_clock: Clock) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        with pytest.raises(HandlerError):
            await ann.request(bob.peer_id, NETWORK_NAME, bytes(ASK_BYTES_MAX + 1))
        with pytest.raises(RateLimitedError):
            for _ in range(20):
                decode_report(await ann.request(bob.peer_id, NETWORK_NAME, b"x"))
        assert bob.counters()["network_reports_refused_size"] == 1


async def test_a_malformed_report_is_an_error_of_that_member_only(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)

        async def ask(_self: NetworkReports, _peer: str, **_options: object) -> None:
            await trio.lowlevel.checkpoint()
            raise ProtocolError("the member's report is malformed: \x1b[2J")

        monkeypatch.setattr(NetworkReports, "ask", ask)
        found = of(await ann.netcheck(), bob)
        assert (
            found.path == "direct" and found.words is None and "\x1b" not in found.error and "malformed" in found.error
        )


async def test_udp_is_judged_where_tcp_reaches_the_same_address(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        answers: list[bool] = []

        async def answers_udp(addr: str, *, timeout_s: float) -> bool:
            await trio.lowlevel.checkpoint()
            assert "/quic-v1" in addr
            return answers.pop()

        monkeypatch.setattr(host_of(ann), "answers_udp", answers_udp)
        assert (await ann.netcheck()).udp == "unknown"
        joined = ann.joined_realms()
        (member,) = joined[0].membership.members()
        quic = replace(member, addrs=(f"/ip4/127.0.0.1/udp/4001/quic-v1/p2p/{bob.peer_id}",))
        monkeypatch.setattr(joined[0].membership, "members", lambda: [quic])
        for is_answered, verdict in ((True, "passes"), (False, "blocked")):
            answers.append(is_answered)
            await trio.sleep(5)
            assert (await NetworkCheck(ann.host, joined, 5.0).run()).udp == verdict


async def test_a_node_says_how_others_reach_it(autojump_clock: Clock) -> None:
    async with open_nodes(2) as (ann, bob):
        await up(ann, bob)
        host_of(ann).network_said = NetworkState(
            reachability=ReachabilityReport(Reachability.PUBLIC, (), ("/ip4/203.0.113.1/tcp/4001",), 1.0),
            relay="auto",
            reservations=(HeldReservation(bob.peer_id, trio.current_time() + 60),),
            service=RelayService(True, "members", 2, 1, 1_000, 3),
            punches_tried=3,
            punches_succeeded=2,
        )
        said = ann.network()
        assert (said.reachability, said.verified) == ("public", ("/ip4/203.0.113.1/tcp/4001",))
        assert [relay.peer for relay in said.relays] == [bob.peer_id]
        assert said.serving is not None and (said.serving.circuits, said.serving.carried_bytes) == (1, 1_000)
        assert (said.hole_punches.tried, said.hole_punches.succeeded) == (3, 2)
