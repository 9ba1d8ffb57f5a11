"""``dep2p realm members`` and ``dep2p realm set``: what members say about themselves, harmless on a terminal."""

import time
from collections.abc import Callable
from typing import Any

from dep2p.client import Lagged, MemberUpdate
from dep2p.types import PeerId
from tests.cli.conftest import ANN, REALM_ID

HOSTILE = "\u202egnp.exe\u200b"
Cli = Callable[..., Any]


def test_members_show_what_they_say(cli: Cli, fake: Any) -> None:
    fake.answers["fields"] = {"app": "mailer", "version": "1.4"}
    fake.answers["members"][1]["fields"] = {"status": HOSTILE}
    done = cli("realm", "members")
    assert "app=mailer version=1.4" in done.out.splitlines()[1]
    assert "status=\\u202egnp.exe\\u200b" in done.out and "\u202e" not in done.out
    shown = cli("realm", "members", "--json").json
    assert shown["fields"] == {"app": "mailer", "version": "1.4"}
    assert shown["members"][1]["fields"] == {"status": HOSTILE}


def test_fields_are_set_and_taken_back(cli: Cli, fake: Any) -> None:
    def stored(fields: dict[str, str | None], _realm: str | None) -> dict[str, str]:
        return {key: value for key, value in fields.items() if value}

    fake.answers["set_fields"] = stored
    done = cli("realm", "set", "status=at = lunch", "load=", "--realm", "team")
    assert (done.code, done.out) == (0, "status=at = lunch\n")
    assert fake.calls[-1] == ("set_fields", ({"status": "at = lunch", "load": None}, "team"))
    assert cli("realm", "set", "status=x", "--json").json == {"fields": {"status": "x"}}
    for wrong in ("status", "=x"):
        refused = cli("realm", "set", wrong)
        assert refused.code == 2 and "is not KEY=VALUE" in refused.err


def test_members_are_watched(cli: Cli, fake: Any) -> None:
    changed = MemberUpdate(
        kind="changed", peer=PeerId(ANN), realm=REALM_ID, state="up", fields={"status": HOSTILE, "load": "1"}
    )
    fake.incoming = [changed, Lagged(3), MemberUpdate(kind="left", peer=PeerId(ANN), realm=REALM_ID)]
    done = cli("realm", "members", "--watch")
    assert done.out.splitlines()[-2:] == [
        "changed  12D3KooW…RMuD  load=1 status=\\u202egnp.exe\\u200b",
        "left     12D3KooW…RMuD",
    ]
    assert "3 changes were dropped" in done.err
    names = [call[0] for call in fake.calls]
    assert names.index("watch_members") < names.index("members"), "a change in between would be lost"
    lines = cli("realm", "members", "--watch", "--json").lines
    assert [line.get("kind") for line in lines] == [None, "changed", None, "left"]
    assert lines[2] == {"lagged": 3}
    assert lines[1]["fields"] == {"status": HOSTILE, "load": "1"}


def test_an_expected_absence_is_marked(cli: Cli, fake: Any) -> None:
    laptop, server = fake.answers["members"][-2:]
    laptop |= {"state": "down", "is_intermittent": True}
    server |= {"state": "down"}
    assert cli("realm", "members").out.count("down (intermittent)") == 1
    server |= {"is_transient": True}
    assert cli("realm", "members").out.count("down (transient)") == 1


def test_members_that_are_down_show_when_they_were_seen_and_the_long_absent_are_forgotten(cli: Cli, fake: Any) -> None:
    recent, absent = fake.answers["members"][:2]
    recent |= {"state": "down", "last_seen_s": time.time() - 60}
    absent |= {"state": "down", "last_seen_s": 1_700_000_000.0, "expires_s": 0.0}
    assert "2023-11-14 22:13Z" in cli("realm", "members").out
    assert cli("realm", "forget", "--unseen-for", "90d", "--json").json == {"forgotten": [absent["peer"]]}
    assert [call for call in fake.calls if call[0] == "forget_member"] == [("forget_member", (absent["peer"],))]
    assert cli("realm", "forget").code == cli("realm", "forget", ANN, "--unseen-for", "1d").code == 2


def test_members_show_who_is_a_hub_or_a_leaf(cli: Cli, fake: Any) -> None:
    fake.answers["status"]["realms"][0]["member_kind"] = "hub"
    fake.answers["members"][-1]["kind"] = "leaf"
    head, own, *_, last = cli("realm", "members").out.splitlines()
    assert [line[head.index("KIND") :].split()[0] for line in (own, last)] == ["hub", "leaf"]
