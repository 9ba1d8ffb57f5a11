"""A context that names a member, with real daemons."""

import asyncio
import json

import pytest

from dep2p.client import Client
from tests.cli.real_daemons_setup import WAIT_S, Person, finish

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]
NORTH = ("--context", "north")


async def echo_through(context):
    async with Client.open(context=context) as client, client.subscribe("photos") as messages:
        await client.publish("photos", photo := bytes(range(256)) * 2_000, on_no_peers="ok")
        assert (await anext(messages)).body == photo


def test_commands_and_programs_reach_a_member_through_the_local_daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Person(tmp_path, "desk") as desk, Person(tmp_path, "north") as north:
        (north.directory / "config.toml").write_text("[control]\nover_realm = true\n")
        desk.start()
        north.start()
        desk.run("realm", "new", "team")
        north.run("realm", "join", "-", data=desk.run("realm", "invite", "--name", "north").stdout)
        command, token = north.run("token", "show").stdout.splitlines()
        desk.run(*command.split()[1:], data="a-token-of-another-node")
        assert "refuses the token" in desk.run("--context", "home", "status", expect=None).stderr
        desk.run("context", "add", "north", "--member", "north", data=f"\ufeff{token}\r\n")

        stored = json.loads((tmp_path / "dep2p" / "contexts.json").read_text())
        assert stored["members"]["north"]["member"] == north.peer_id
        assert not stored["contexts"], "earlier releases read this part, and know no members"
        assert desk.json(*NORTH, "status")["peer_id"] == north.peer_id
        assert "on another machine" in desk.run(*NORTH, "token", "new", expect=None).stderr
        checked = desk.run(*NORTH, "check", "--realm", "team", "--json", "--timeout", "30", expect=None)
        assert [each["peer"] for each in json.loads(checked.stdout)["members"]] == [desk.peer_id]
        asyncio.run(echo_through("north"))
        north.run("queue", "create", "readings")
        assert "has no job" in desk.run(*NORTH, "queue", "forget-job", "readings", "lake", expect=None).stderr

        listener = desk.background(*NORTH, "listen", "notes", "--count", "1")
        desk.run(*NORTH, "stop")
        assert north.daemon.wait(WAIT_S) == 0
        assert north.peer_id in desk.run(*NORTH, "check", "--timeout", "30", expect=2).stdout
        north.start()
        desk.run("send", "north", "notes", "after the restart", "--reliable")
        assert "after the restart" in finish(listener)[0]
        assert "peer_name=north" in (desk.directory / "daemon.log").read_text()


@pytest.mark.long
def test_a_members_name_counts_only_in_the_chosen_realm(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Person(tmp_path, "desk") as desk, Person(tmp_path, "north") as north:
        desk.start()
        north.start()
        desk.run("realm", "new", "team")
        north.run("realm", "join", "-", data=desk.run("realm", "invite", "--name", "north").stdout)
        desk.run("realm", "new", "lab")
        add, token = ("context", "add", "north", "--member", "north", "--realm"), "a-token-of-some-node"
        assert "no known peer" in desk.run(*add, "lab", data=token, expect=None).stderr
        desk.run(*add, "team", "--select", data=token)
        assert north.peer_id in desk.run("context", "ls").stdout, "although that member takes no commands"


def test_token_show_knows_a_listener_that_a_flag_has_opened(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Person(tmp_path, "north") as north:
        assert "[control] tls" in north.run("token", "show", expect=None).stderr
        north.start("--set", "control.over_realm=true")
        assert north.json("token", "show")["member"] == north.peer_id
