"""A hub behind a mapped port, through changes of its address and outages of its line."""

import pytest

from bench.network.daemons import wait_for
from tests.kinds.network.kernel_internet import MINIUPNPD, NFT, change_network, found_realm, sh

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(300),
    pytest.mark.needs(NFT and MINIUPNPD, reason="nft or miniupnpd is missing: run `make services`"),
]
OLD, NEW = "44.128.2.2", "44.128.2.77"


def hub_and_absent_member(internet, *options):
    """Return a hub whose port a member has tested, and that member, which is stopped."""
    home = internet.home("ann", 2, v6=False)
    internet.allow_mapping(2)
    [ann], [bob] = internet.members(home, options=options), internet.members(internet.home("bob", 3, v6=False))
    wait_for("the mapping", lambda: "the router maps /" in ann.log())
    found_realm(ann, bob)
    wait_for("the test of the port", lambda: ann.network()["verified"])
    bob.stop()
    return ann, bob


def mapped(member):
    return [each["addr"].split("/")[2] for each in member.network()["port_mapping"]["ports"] if each["addr"]]


def connect_line(internet, address):
    sh(internet.routers[2], f"ip addr add {address}/24 dev wan", "ip route replace default via 44.128.2.1")


def advice(member):
    return member.json("netcheck")["advice"]


def test_a_new_invite_names_the_new_outside_address(internet):
    ann, bob = hub_and_absent_member(internet)
    sh(internet.routers[2], "ip -4 addr flush dev wan")
    connect_line(internet, NEW)
    change_network(ann, 1)
    wait_for("the new mapping", lambda: mapped(ann) == [NEW])
    wait_for("an invite to the new address", lambda: ann.invited_at() & {OLD, NEW} == {NEW})
    assert not [each for each in advice(ann) if each["kind"] == "public" and OLD in each["text"]]
    bob.start()
    bob.wait_started()
    bob.join(ann)
    wait_for("the member's return", lambda: bob.path_to(ann)[0] == "direct")


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [(), ("--set", f"node.advertise=/ip4/{OLD}/tcp/4001")], ids=["mapped", "advertised"]
)
def test_a_hub_whose_line_was_down_invites_and_relays_again(internet, options):
    ann, bob = hub_and_absent_member(internet, *options)
    sh(internet.routers[2], "ip -4 addr flush dev wan")
    change_network(ann, 1)
    wait_for("the end of the mapping", lambda: not mapped(ann))
    connect_line(internet, OLD)
    change_network(ann, 2)
    wait_for("an invite to the port", lambda: mapped(ann) and OLD in ann.invited_at())
    assert ann.network()["reachability"] != "private" and "no_relay" not in [each["kind"] for each in advice(ann)]
    bob.start()
    bob.wait_started()
    wait_for("a relay", lambda: bob.network()["relays"])


@pytest.mark.long
def test_a_mapped_address_that_fails_its_test_leaves_the_record_and_the_invites(internet):
    """The router names an outside address at which nothing is forwarded."""
    hub, ann = internet.members(internet.server("hub", 1, v6=False), internet.home("ann", 2, v6=False))
    found_realm(hub)
    ann.join(hub, "--role", "admin")
    wait_for("a relay", lambda: ann.network()["relays"])
    internet.allow_mapping(2, f"ext_ip={NEW}")
    change_network(ann, 1)
    wait_for("the mapping", lambda: mapped(ann) == [NEW])

    def is_announced():
        [member] = hub.json("netcheck")["realms"][0]["members"]
        return NEW in ann.invited_at() or any(NEW in addr for addr in member["announces"])

    wait_for("the failure of the test", lambda: not is_announced())
    assert ann.network()["relays"]
