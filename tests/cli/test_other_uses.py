"""A command that finds nothing says what else has the name, and errors and advice show members by name."""

from types import SimpleNamespace

import pytest

from dep2p.cli.framework.ids_in_text import with_names
from dep2p.cli.framework.names import LABELS, MemberLabels
from dep2p.cli.framework.render import short_peer
from dep2p.errors import NoHandlerError, NoPeersSubscribedError, PeerNotFoundError
from tests.cli.conftest import ANN, BOB


@pytest.mark.parametrize(
    ("answers", "advice"),
    [
        ({"hosts": [SimpleNamespace(name="jobs")]}, "dep2p queue put jobs --realm team"),
        ({"offered_services": {"jobs": []}}, "dep2p request --any jobs --realm team"),
        ({}, "Start a subscriber"),
    ],
)
def test_a_publish_without_subscribers_names_a_queue_or_service_of_that_name(cli, fake, answers, advice):
    fake.answers |= {"publish": NoPeersSubscribedError("no peer is subscribed to 'jobs'"), **answers}
    done = cli("publish", "jobs", "x")
    assert done.code == 4 and advice in done.err and "D5013" in done.err


@pytest.mark.parametrize("words", [("greet", "x"), (ANN, "greet")])
def test_a_request_to_the_wrong_peer_names_the_service(cli, fake, words):
    fake.answers |= {"request": NoHandlerError("no handler"), "offered_services": {"greet": []}}
    done = cli("request", *words)
    assert done.code == 4 and "dep2p request --any greet --realm team" in done.err


def test_an_error_names_the_member_except_in_json(cli, fake):
    fake.answers["members"][1]["fields"] = {"name": "ann"}
    fake.answers |= {"request": PeerNotFoundError(f"cannot connect to {ANN}"), "offered_services": {"ann": []}}
    text = cli("request", "ann", "greet").err
    assert "cannot connect to ann (" in text and "--any" not in text
    assert ANN in cli("request", "ann", "greet", "--json").problem["detail"]


def test_ids_stay_in_addresses_and_for_members_without_a_name():
    token = LABELS.set(MemberLabels(lambda: {ANN: "ann"}))
    try:
        text = with_names(f"{ANN}: /p2p/{ANN}, {short_peer(ANN)} and {BOB}", [ANN, BOB])
    finally:
        LABELS.reset(token)
    assert text == f"ann: /p2p/{ANN}, ann and {BOB}"


def test_netcheck_names_members_in_its_advice(cli, fake):
    fake.answers["members"][1]["fields"] = {"name": "ann"}
    fake.answers["netcheck"] = {"advice": [{"level": "warn", "kind": "unreached", "text": f"{ANN} is unreachable"}]}
    assert "! ann (" in cli("netcheck").out


@pytest.mark.parametrize(("typed", "meant"), [("members", "realm members"), ("put", "queue put"), ("peers", "peer")])
def test_a_command_without_its_group_is_found(cli, typed, meant):
    assert f"dep2p {meant}   (did you mean this?)" in cli(typed).err


@pytest.mark.parametrize(
    ("group", "typed", "meant"), [("queue", "delete", "rm"), ("realm", "create", "new"), ("queue", "list", "ls")]
)
def test_another_word_for_a_command_is_found(cli, group, typed, meant):
    assert f"dep2p {group} {meant}   (did you mean this?)" in cli(group, typed).err


def test_an_empty_list_of_services_names_the_realm_that_has_some(cli, fake):
    async def offered_services(*, realm):
        return {} if realm == "lab" else {"greet": []}

    fake.offered_services = offered_services
    assert "use --realm team" in cli("service", "ls", "--realm", "lab").err


def test_an_interrupted_reliable_publish_says_how_far_it_got(cli, fake):
    published = []

    async def publish_reliably(_topic, body, *_arguments, **_options):
        if len(published) == 2:
            raise KeyboardInterrupt
        published.append(body)
        return SimpleNamespace(receipts=())

    fake.publish_reliably = publish_reliably
    done = cli("publish", "orders", "x", "--count", "5", "--reliable")
    assert done.code == 130 and "the first 2 messages were published" in done.err
