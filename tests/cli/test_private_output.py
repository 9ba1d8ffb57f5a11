"""Secrets stay private in a redirection, and other people's text stays text on a terminal and in a shell."""

import contextlib
import json
import stat

import pytest

from dep2p.calls.credentials import Realm
from dep2p.cli import tree
from dep2p.cli.framework.value_completion import complete_from


@pytest.mark.parametrize(
    ("options", "before", "after"), [(["--secret"], 0o644, 0o600), (["--secret"], 0o640, 0o640), ([], 0o644, 0o644)]
)
def test_a_file_that_gets_a_secret_becomes_private_unless_it_was_prepared(home, tmp_path, options, before, after):
    Realm.generate("team").save(home / "realms/team.realm")
    with (path := tmp_path / "out").open("w") as file, contextlib.redirect_stdout(file):
        path.chmod(before)
        assert tree.run(["realm", "show", *options]) == 0
    assert stat.S_IMODE(path.stat().st_mode) == after


def test_json_escapes_what_a_terminal_would_obey(cli, fake):
    text = "a\x9b2J\u202e\x7fé"
    fake.answers["status"]["problems"] = [text]
    shown = cli("status", "--json").out
    assert shown.strip().isprintable() and "é" in shown and json.loads(shown)["problems"] == [text]


def test_only_plain_words_are_completed():
    names = ["resize >made", "a;b", "$(id)", "`id`", "a*", "a'b", "{a,b}", "~", "=ls", "--exec", "a\\b", "größe.v-2"]
    assert complete_from(lambda: names)(None, "") == ["größe.v-2"]
