"""Realms and invites between this release and the previous one, and in a mix of command line and daemon."""

import signal
from contextlib import ExitStack

import pytest

from bench.upgrade.releases import PREVIOUS_RELEASE, python_of
from tests.cli.real_daemons_setup import DEP2P, Person, see_each_other
from tests.compatibility.conftest import COMMITS

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.fixture
def old(tree_of):
    (previous,) = (version for version, commit in COMMITS.items() if commit == PREVIOUS_RELEASE)
    return [*python_of(tree_of(previous)), *DEP2P[1:]]


@pytest.fixture
def older(tree_of):
    """The last release whose plain realm had no ledger."""
    return [*python_of(tree_of("0.14.0")), *DEP2P[1:]]


@pytest.fixture
def start(tmp_path):
    def started(name, program=DEP2P):
        person = stack.enter_context(Person(tmp_path, name, program))
        person.start()
        return person

    with ExitStack() as stack:
        yield started


@pytest.mark.parametrize("is_founder_old", [False, True])
def test_a_new_realm_admits_one_node_of_the_previous_release(start, old, is_founder_old):
    ann, bob, eve = start("ann", old if is_founder_old else DEP2P), start("bob", old), start("eve")
    ann.program = DEP2P
    assert "only admin" in ann.run("realm", "new", "team").stderr
    invite = ann.run("realm", "invite", "team").stdout
    bob.run("realm", "join", "-", data=invite)
    see_each_other(ann, bob)
    assert "not an admin" in bob.run("realm", "remove", ann.peer_id, expect=None).stderr
    refused = eve.run("realm", "join", "-", data=invite, expect=None)
    assert refused.returncode and "new invite" in " ".join(refused.stderr.split())


def test_a_realm_and_an_invite_of_0_14_still_admit(start, older):
    ann = start("ann", older)
    ann.keep_port()
    ann.run("realm", "new", "team")
    invite = ann.run("realm", "invite", "team").stdout
    ann.program = DEP2P
    ann.kill(signal.SIGTERM)
    ann.start()
    assert ann.run("realm", "invite", "team", "--shared-secret").stdout == invite
    assert "--shared-secret" in ann.run("realm", "invite", "team", expect=None).stderr
    guests = start("bob"), start("cat")
    for guest in guests:
        guest.run("realm", "join", "-", data=invite)
    see_each_other(ann, *guests)
