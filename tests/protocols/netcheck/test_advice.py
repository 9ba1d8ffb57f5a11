"""The advice that follows from a check of the network."""

import pytest
from msgspec.structs import replace

from dep2p.identity import Identity
from dep2p.protocols.netcheck.advice import advise, looks_reachable
from dep2p.protocols.netcheck.report import (
    ClockReading,
    MappedPort,
    MemberPath,
    MemberWords,
    NetworkAdvice,
    NetworkReport,
    NetworkSummary,
    PortMappingSummary,
    RealmPaths,
    RelayInUse,
    TransportSummary,
)
from dep2p.types import PeerId, RealmId

ME, ANN, BOB = (Identity(bytes([number]) * 32).peer_id for number in (1, 2, 3))
HOME = f"/ip4/192.168.1.10/tcp/4001/p2p/{ME}"
PUBLIC = f"/ip4/203.0.113.1/tcp/4001/p2p/{ANN}"


def words(reachability: str) -> MemberWords:
    return MemberWords(reachability=reachability, transports=(), serves_as_relay=False, links=())


def member(peer: PeerId = ANN, *, says: str = "private") -> MemberPath:
    return MemberPath(peer=peer, state="up", path="direct", words=words(says))


def report(*members: MemberPath, **changes: object) -> NetworkReport:
    """A node behind a router, in one realm."""
    realm = RealmPaths(realm="team", realm_id=RealmId("3f" * 32), members=members)
    made = NetworkReport(
        peer_id=ME,
        listen=(HOME,),
        network=NetworkSummary(reachability="private", relay="auto"),
        ipv6=False,
        udp="unknown",
        realms=(realm,),
        clock=ClockReading(members=0),
        advice=(),
        took_s=0.1,
    )
    return replace(made, **changes)


def only(found: tuple[NetworkAdvice, ...], kind: str) -> NetworkAdvice:
    (one,) = [each for each in found if each.kind == kind]
    return one


def kinds(found: tuple[NetworkAdvice, ...], level: str = "warn") -> list[str]:
    return [each.kind for each in found if each.level == level]


def test_without_a_public_member_it_says_who_would_have_to_forward_a_port() -> None:
    unreached = replace(member(BOB), path="none", words=None, error="no route", announces=(HOME,))
    found = advise(report(member(ANN), unreached))
    said = only(found, "no_relay")
    assert said.level == "warn" and "no member of team has a public address" in said.text
    assert f"this node (TCP port 4001), 12D3KooW…{ANN[-4:]}" in said.todo
    assert "docs/howto/behind-a-router.md" in said.todo
    assert "only addresses of its local network" in only(found, "unreached").todo


def test_a_relay_in_a_private_network_is_named_with_the_setting_that_uses_it() -> None:
    hub = replace(member(ANN), words=replace(words("unknown"), serves_as_relay=True))
    said = only(advise(report(hub, replace(member(BOB), path="none", words=None))), "no_relay")
    assert f"…{ANN[-4:]}" in said.text and 'relay = "client"' in said.todo


def test_in_one_network_the_missing_relay_is_no_warning() -> None:
    found = advise(report(member(ANN), member(BOB)))
    assert kinds(found) == [] and only(found, "no_relay").level == "ok"


def test_a_public_member_that_gives_no_reservation_is_named() -> None:
    found = advise(report(member(ANN, says="public")))
    assert kinds(found) == ["no_reservation"] and f"…{ANN[-4:]}" in found[0].text


def test_the_setting_that_turns_relays_off_is_named() -> None:
    found = advise(report(member(), network=NetworkSummary(reachability="private", relay="off")))
    assert kinds(found) == ["relay_off"] and 'relay = "auto"' in found[0].todo


def test_a_relay_or_a_public_address_is_a_way_in() -> None:
    relay = RelayInUse(peer=ANN, rtt_ms=2.0, until_s=1.0)
    relayed = advise(report(member(), network=NetworkSummary(reachability="private", relay="auto", relays=(relay,))))
    assert kinds(relayed) == [] and kinds(relayed, "ok") == ["relayed"]
    untested = advise(report(member(), listen=(PUBLIC,), network=NetworkSummary(relay="auto")))
    assert kinds(untested) == [] and "no member has tested it" in only(untested, "public").text
    verified = NetworkSummary(reachability="public", relay="auto", verified=("/ip4/203.0.113.1/tcp/4001",))
    assert (
        "others reach this node at /ip4/203.0.113.1" in only(advise(report(member(), network=verified)), "public").text
    )


def test_an_address_at_a_relay_that_is_gone_is_no_way_in() -> None:
    listen = (HOME, f"/ip4/203.0.113.1/tcp/4001/p2p/{ANN}/p2p-circuit/p2p/{ME}")
    found = advise(report(member(), listen=listen, network=NetworkSummary(relay="auto")))
    assert "public" not in [each.kind for each in found]


@pytest.mark.parametrize(
    ("announces", "todo"),
    [
        ((), "no address that others can dial"),
        ((f"/ip4/127.0.0.1/tcp/4001/p2p/{BOB}",), "it is running; it announces no address that others can dial"),
        ((f"/ip4/10.0.0.1/tcp/4001/p2p/{BOB}",), "only addresses of its local network"),
        ((f"/ip4/203.0.113.1/tcp/4001/p2p/{ANN}/p2p-circuit/p2p/{BOB}", HOME), "only relay addresses"),
        ((f"/ip4/203.0.113.9/tcp/4001/p2p/{BOB}",), "its port is open"),
    ],
)
def test_a_member_that_is_not_reached_is_judged_by_what_it_announces(announces: tuple[str, ...], todo: str) -> None:
    unreached = MemberPath(peer=BOB, state="down", path="none", error="timed out", announces=announces)
    said = only(advise(report(unreached)), "unreached")
    assert "timed out" in said.text and todo in said.todo


def test_a_member_that_is_connected_and_silent_is_named() -> None:
    silent = MemberPath(peer=BOB, state="up", path="direct", error="no answer in 5 s")
    assert "no answer in 5 s" in only(advise(report(member(), silent)), "silent").text
    older = replace(silent, clock_ahead_ms=0.0)
    assert "silent" not in kinds(advise(report(member(), older))), "it answers, and gives no words"


def test_many_members_that_are_not_reached_make_a_few_lines() -> None:
    unreached = MemberPath(peer=BOB, state="down", path="none", error="x")
    found = [each for each in advise(report(*[unreached] * 7)) if each.kind == "unreached"]
    assert len(found) == 5 and "3 more members" in found[-1].text
    assert any(each.text.startswith("1 more member of") for each in advise(report(*[unreached] * 5)))


def test_a_realm_whose_inviter_is_not_reached_says_why() -> None:
    alone = RealmPaths(realm="team", realm_id=RealmId("3f" * 32), members=(), problems=("dialing X failed: no route",))
    found = advise(report(realms=(alone,)))
    said = only(found, "alone")
    assert "dialing X failed: no route" in said.text and "invited you" in said.todo
    assert "invite" in only(advise(report(realms=(replace(alone, problems=()),))), "alone").todo


def test_no_realm_and_several() -> None:
    assert kinds(advise(report(realms=())))[0] == "no_realm"
    two = (
        RealmPaths(realm="a", realm_id=RealmId("3f" * 32), members=()),
        RealmPaths(realm="b", realm_id=RealmId("4f" * 32), members=()),
    )
    assert kinds(advise(report(realms=two))).count("no_relay") == 2


def test_a_wrong_clock() -> None:
    behind = only(advise(report(member(), clock=ClockReading(members=3, ahead_ms=-9_000.0, error_ms=5.0))), "clock")
    assert "9.0 s behind the median of 3 members" in behind.text and "timedatectl" in behind.todo
    one = only(advise(report(member(), clock=ClockReading(members=1, ahead_ms=9_000.0, error_ms=5.0))), "clock")
    assert "one of the two is wrong" in one.todo
    near = advise(report(member(), clock=ClockReading(members=3, ahead_ms=1_900.0, error_ms=5.0)))
    assert "clock" not in kinds(near)


def test_a_router_behind_a_router() -> None:
    mapped = MappedPort(transport="tcp", port=4001, addr="/ip4/100.64.0.7/tcp/4001")
    relays = (RelayInUse(peer=ANN, rtt_ms=None, until_s=1),)
    network = NetworkSummary(
        reachability="private", relay="client", relays=relays, port_mapping=PortMappingSummary(ports=(mapped,))
    )
    assert kinds(advise(report(member(), network=network))) == ["double_nat"]
    public = replace(network, port_mapping=PortMappingSummary(ports=(replace(mapped, public=True),)))
    assert kinds(advise(report(member(), network=public))) == []


def test_lost_packets_and_networks_that_stop_them() -> None:
    found = advise(report(replace(member(), large="lost"), udp="blocked"))
    assert set(kinds(found)) == {"mtu", "udp_blocked"}
    symmetric = TransportSummary(transport="tcp", reachability="private", nat="endpoint-dependent")
    network = NetworkSummary(
        reachability="private",
        relay="auto",
        transports=(symmetric,),
        relays=(RelayInUse(peer=ANN, rtt_ms=None, until_s=1),),
    )
    assert kinds(advise(report(member(), network=network))) == ["symmetric"]


def test_an_untested_ipv6_address_does_not_count_as_reachable() -> None:
    home = ["/ip4/192.168.1.7/tcp/4001", "/ip6/2001:db8::7/tcp/4001"]
    assert not looks_reachable(home)
    assert looks_reachable([*home, "/dns/hub.example/tcp/443/tls/ws"])


def unreached_hub(*announces: str) -> MemberPath:
    return MemberPath(peer=ANN, state="down", path="none", announces=announces, error="no answer within 5 s")


def test_an_office_that_reaches_no_public_member_is_sent_to_port_443_and_not_to_its_router() -> None:
    colleague = replace(member(BOB), addr="/ip4/192.168.1.11/tcp/4001")
    found = advise(report(unreached_hub(PUBLIC), colleague))
    assert kinds(found) == ["blocked", "unreached"] and "/ip4/203.0.113.1/tcp/4001" in found[0].text
    assert "may block" in found[0].text and "accept WebSockets on port 443" in found[0].todo
    assert not [each for each in found if "forward" in each.todo]


def test_when_port_443_fails_too_the_proxy_is_named() -> None:
    said = only(advise(report(unreached_hub(PUBLIC, "/dns/hub.example.org/tcp/443/tls/ws"))), "blocked")
    assert "proxy in [node]" in said.todo


@pytest.mark.parametrize(
    ("invited_at", "kind"), [(PUBLIC, "blocked"), (f"{PUBLIC}/p2p-circuit/p2p/{BOB}", "blocked"), (HOME, "no_relay")]
)
def test_a_node_that_has_met_nobody_judges_by_its_invite(invited_at: str, kind: str) -> None:
    realm = replace(report().realms[0], problems=("dialing failed",), failed_addrs=(invited_at,))
    assert sorted(kinds(advise(report(realms=(realm,))))) == ["alone", kind]


def test_a_network_that_passes_is_not_called_blocked() -> None:
    outside = replace(member(BOB, says="public"), addr="/ip4/203.0.113.2/tcp/4001")
    assert "blocked" not in kinds(advise(report(unreached_hub(PUBLIC), outside)))
    assert "blocked" not in kinds(advise(report(replace(unreached_hub(PUBLIC), is_refused=True))))
    two = report(realms=(*report(unreached_hub(PUBLIC)).realms, *report(outside).realms))
    assert "other public addresses answer" in only(advise(two), "blocked").text


def test_a_public_member_that_is_down_is_not_denied() -> None:
    punched = replace(member(BOB), addr="/ip4/203.0.113.12/tcp/4001")
    found = advise(report(unreached_hub(PUBLIC), punched))
    assert set(kinds(found)) == {"unreached"} and "so this node has no relay" in found[-1].text
    untested = replace(member(ANN, says="unknown"), announces=(PUBLIC,))
    assert [(each.kind, each.level) for each in advise(report(untested))] == [("no_reservation", "ok")]


def test_members_that_were_not_heard_are_not_vouched_for() -> None:
    assert only(advise(report(unreached_hub(HOME))), "no_relay").text.startswith("as far as this node knows")


def test_a_refused_connection_is_not_blamed_on_this_network() -> None:
    error = "cannot connect: /ip4/203.0.113.1/tcp/4001: connection refused; /ip4/10.0.0.1/tcp/4001: no answer"
    found = advise(report(replace(unreached_hub(PUBLIC), error=error)))
    assert "blocked" not in kinds(found) and "no node is running there, or a firewall" in found[0].text
    silent = only(advise(report(unreached_hub(PUBLIC))), "blocked")
    assert "no node is running there, or this network may block" in silent.text


@pytest.mark.parametrize(("uplink", "announces"), [("none", PUBLIC), ("local", PUBLIC), ("none", HOME)])
def test_a_machine_without_a_network_is_told_so_and_nothing_else(uplink, announces) -> None:
    stale = NetworkSummary(relay="auto", relays=(RelayInUse(peer=ANN, rtt_ms=2.0, until_s=1.0),))
    found = advise(report(unreached_hub(announces), network=stale), uplink)
    assert [each.kind for each in found] == ["offline", "unreached"]
    assert not [each for each in found if "port" in each.todo]


def test_a_realm_of_one_local_network_needs_no_internet() -> None:
    assert "offline" not in kinds(advise(report(member(BOB), unreached_hub(HOME)), "local"))


def hub_at(addr: str, says: str = "public", *, serves: bool = True) -> MemberPath:
    hub = replace(member(ANN), addr=addr, announces=(PUBLIC,))
    return replace(hub, words=replace(words(says), serves_as_relay=serves))


@pytest.mark.parametrize(("says", "serves"), [("public", True), ("unknown", False)])
def test_a_healthy_hub_in_the_same_home_is_not_blamed(says: str, serves: bool) -> None:
    friend = replace(member(BOB), path="relayed", relay=ANN)
    (said,) = advise(report(hub_at("/ip4/192.168.1.2/tcp/4001", says, serves=serves), friend))
    assert (said.kind, said.level) == ("no_reservation", "ok")
    assert "local network" in said.text and 'relay = "client"' in said.todo


def test_a_hub_that_should_have_given_a_reservation_is_still_named() -> None:
    home, client = "/ip4/192.168.1.2/tcp/4001", NetworkSummary(reachability="private", relay="client")
    for each in (
        report(hub_at(home, serves=False)),
        report(hub_at(home), network=client),
        report(hub_at("/ip4/203.0.113.1/tcp/4001")),
    ):
        assert kinds(advise(each)) == ["no_reservation"]


HUB6 = f"/ip6/2001:db8:1::2/tcp/4001/p2p/{ANN}"


def missing(*announces):
    return replace(member(ANN), path="none", words=None, error="no answer", announces=announces)


def invited_at(*addrs):
    return report(realms=(replace(report().realms[0], problems=("dialing failed",), failed_addrs=addrs),))


@pytest.mark.parametrize("checked", [invited_at(HUB6), report(missing(HUB6), member(BOB))], ids=["invite", "member"])
def test_a_hub_with_only_ipv6_is_not_denied(checked):
    without, with_ipv6 = advise(checked), advise(replace(checked, ipv6=True))
    assert "need IPv6 (/ip6/2001:db8:1::2/tcp/4001)" in only(without, "blocked").text
    assert "has a public member, but this node cannot connect" in only(with_ipv6, "blocked").text
    assert "no_relay" not in kinds(without) + kinds(with_ipv6)


@pytest.mark.parametrize("checked", [invited_at(HUB6, HOME), report(missing(HUB6, HOME))], ids=["invite", "member"])
def test_a_home_with_ipv6_is_no_reason_to_turn_ipv6_on(checked):
    found = advise(checked)
    assert "forward a port" in only(found, "no_relay").todo and "blocked" not in kinds(found)
