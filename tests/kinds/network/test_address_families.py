"""The paths between homes with IPv6, without it, and without IPv4: the last rows of the table in nat-traversal.md."""

import pytest

from bench.network.daemons import wait_for
from bench.upgrade.releases import PREVIOUS_RELEASE, export_commit
from tests.kinds.network.kernel_internet import MINIUPNPD, NFT, TAYGA, found_realm, sh

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(240),
    pytest.mark.needs(NFT and MINIUPNPD and TAYGA, reason="nft, miniupnpd or tayga is missing: run `make services`"),
]
each_transport = pytest.mark.parametrize("transport", ["tcp", "quic"])


def direct_path(one, other):
    wait_for("a direct path", lambda: one.path_to(other)[0] == "direct")
    return one.path_to(other)[1]


@pytest.mark.long_except("tcp")
@each_transport
def test_a_home_with_ipv6_and_one_without_punch_over_ipv4(internet, transport):
    machines = internet.server("hub", 1), internet.home("dual", 2), internet.home("old", 3, v6=False)
    hub, dual, old = internet.members(*machines, transport=transport)
    found_realm(hub, dual, old)
    assert direct_path(dual, old).startswith("/ip4/44.128.3.2/")
    assert dual.path_to(hub)[1].startswith("/ip6/"), "the order of dials stays"
    assert "none" not in [each["nat"] for each in dual.network()["transports"]]


@pytest.mark.long
def test_such_a_punch_works_with_a_hub_and_a_peer_of_the_previous_release(internet, tmp_path):
    tree = export_commit(PREVIOUS_RELEASE, tmp_path / "release")
    machines = internet.server("hub", 1), internet.home("dual", 2), internet.home("old", 3, v6=False)
    hub, dual, old = internet.members(*machines, trees={"hub": tree, "old": tree})
    found_realm(hub, dual, old)
    assert direct_path(dual, old).startswith("/ip4/44.128.3.2/")


@pytest.mark.long
@each_transport
@pytest.mark.parametrize("is_symmetric", [False, True])
def test_two_laptops_with_ipv6_punch_through_their_firewalls(internet, transport, is_symmetric):
    """Each has a temporary, a stable and a local address, and a second interface without the default route."""
    homes = [internet.home(name, site, is_symmetric=is_symmetric) for site, name in ((2, "ann"), (3, "bob"))]
    for site, home in enumerate(homes, 2):
        sh(home, "echo 2 > /proc/sys/net/ipv6/conf/eth0/use_tempaddr", f"ip addr add fd00:{site}::10/64 dev eth0")
        sh(home, f"ip addr change 2001:db8:{site}:1::10/64 dev eth0 mngtmpaddr")
        sh(home, "ip link add idle0 up type bridge", f"ip addr add 2001:db8:{site}:7::10/64 dev idle0")
    hub, ann, bob = internet.members(internet.server("hub", 1), *homes, transport=transport)
    found_realm(hub, ann, bob)
    assert direct_path(ann, bob).startswith("/ip6/2001:db8:3:1:")
    assert ann.path_to(hub)[1].startswith("/ip6/")


@pytest.mark.long
@each_transport
def test_a_phone_reaches_a_mapped_port_through_nat64_and_a_closed_home_as_the_table_says(internet, transport):
    machines = internet.home("ann", 2, v6=False), internet.phone("bob", 3), internet.home("cy", 4, v6=False)
    internet.allow_mapping(2)
    ann, bob, cy = internet.members(*machines, transport=transport)
    wait_for("the mapping", lambda: "the router maps /" in ann.log())
    found_realm(ann, bob)
    assert direct_path(bob, ann).startswith("/ip4/44.128.2.2/")
    cy.join(ann)
    wait_for("a relay, although the phone cannot test the hub", lambda: cy.network()["relays"])
    assert "44.128.2.2" in ann.invited_at()
    wait_for("an answer", lambda: not bob.run("peer", "ping", cy.peer_id, "-n", "1", is_checked=False).returncode)
    if transport == "tcp":
        assert direct_path(bob, cy).startswith("/ip4/44.128.4.2/")
    else:
        # Either side's dial can win, and bob knows cy's by its address behind the NAT64 prefix.
        assert direct_path(bob, cy).startswith(("/ip4/44.128.4.2/", "/ip6/64:ff9b::2c80:402/"))


@pytest.mark.long
def test_two_machines_behind_one_ipv6_firewall_do_not_call_each_other_public(internet):
    machines = internet.server("hub", 1, v6=False), internet.home("ann", 2), internet.resident("nas", 2, 11)
    hub, ann, nas = internet.members(*machines)
    found_realm(hub)
    ann.join(hub, "--role", "admin")
    wait_for("a relay", lambda: ann.network()["relays"])
    nas.join(ann)
    direct_path(ann, nas)
    wait_for("a relay for the second machine", lambda: nas.network()["relays"])
    for each in (ann, nas):
        wait_for("a test by the neighbour", lambda each=each: each.network()["tested_at_s"] is not None)
        assert not each.network()["verified"] and "this node relays for" not in each.log()
