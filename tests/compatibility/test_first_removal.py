"""On real daemons, a realm's first removal keeps what the member had published, also beside the previous release."""

import signal
from contextlib import ExitStack

import pytest

from bench.upgrade.releases import PREVIOUS_RELEASE, python_of
from tests.cli.real_daemons_setup import DEP2P, Person, see_each_other, wait_for
from tests.compatibility.conftest import COMMITS

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

SETTINGS = "--set=node.port_mapping=off", "--set=node.mdns=false"
ORDERS = ["order 1", "order 2", "order 3"]
CAPTURE = "queue", "create", "events", "--realm", "team", "--capture", "shop.>"


def kept(member):
    return member.json("queue", "info", "events", "--realm", "team").get("kept", 0)  # a reply omits a count of 0


def assert_reads_only_what_came_before(member, durable):
    history = member.run("subscribe", "shop.>", "--durable", durable, "--null", "-n", "4", "-t", "60")
    assert history.stdout.split("\0")[:-1] == [*ORDERS, "end"]
    assert member.run("subscribe", "settings.>", "--retained-only", "--raw").stdout.strip() == "19"


@pytest.mark.long_except("none")
@pytest.mark.parametrize("old", ["none", "laptop", "server"])
def test_a_new_reader_and_a_second_copy_get_what_came_before_the_first_removal(tmp_path, tree_of, old):
    (previous,) = (version for version, commit in COMMITS.items() if commit == PREVIOUS_RELEASE)
    programs = {} if old == "none" else {old: [*python_of(tree_of(previous)), *DEP2P[1:]]}
    with ExitStack() as stack:

        def start(name):
            member = stack.enter_context(Person(tmp_path, name, programs.get(name, DEP2P)))
            member.start(*SETTINGS)
            return member

        server, laptop, newcomer = map(start, ("server", "laptop", "newcomer"))
        shared = ["--shared-secret"] * (old != "server")
        server.run("realm", "new", "team", *shared)
        laptop.run("realm", "join", "-", data=server.run("realm", "invite", "team", *shared).stdout)
        see_each_other(server, laptop)
        server.run(*CAPTURE)
        for order in ORDERS:
            laptop.run("publish", "shop.placed", order, "--reliable")
        server.run("publish", "status.server", "up", "--retain")  # which makes it a keeper
        laptop.run("publish", "settings.vat", "19", "--retain")
        wait_for("the value", lambda: "19" in server.run("subscribe", "settings.>", "--retained-only", "--raw").stdout)

        server.run("realm", "remove", laptop.peer_id)
        laptop.run("publish", "shop.placed", "late", "--reliable", "-t", "1", expect=None)
        laptop.run("publish", "settings.vat", "99", "--retain", "-t", "1", expect=None)
        server.run("publish", "shop.placed", "end", "--reliable")

        newcomer.run("realm", "join", "-", data=server.run("realm", "invite", "team").stdout)
        see_each_other(server, newcomer)
        assert_reads_only_what_came_before(newcomer, "books")
        newcomer.run(*CAPTURE)
        wait_for("the second copy", lambda: kept(newcomer) == len(ORDERS) + 1)
        server.kill(signal.SIGTERM)
        assert_reads_only_what_came_before(newcomer, "audit")
