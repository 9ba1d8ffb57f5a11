"""Invites as people paste them, and passphrases and other files as they save them."""

import hashlib
import os
import sys
import textwrap

import pytest

from dep2p.calls import credentials
from dep2p.calls.credentials import Realm
from dep2p.cli.commands.realm.secret_input import read_invite
from dep2p.errors import RealmFileError

REALM = Realm("team", b"\xff\xff" + b"\xfb\xef\xbe" * 10)  # its invite has runs of - and _
INVITE = REALM.invite(["/ip4/192.0.2.1/tcp/4001/p2p/12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"])
WRAPPED = textwrap.wrap(INVITE, 9)
WORDS = "correct horse battery staple"


@pytest.mark.parametrize(
    "text",
    [
        *(f"{start}{INVITE}{end}" for start, end in ('""', "``", "<>", "()", "__", "**", "\u201c\u201d", " .")),
        f"D{INVITE[1:]}",
        f"Here it is:\n{INVITE}\nThanks and see you",
        f"run dep2p realm join {INVITE} on the laptop",
        f"{INVITE}\n\n> {INVITE}",
        f"It starts with dep2p-invite-v1: like this one, {INVITE}",
        "> " + "\r\n> ".join(WRAPPED) + "\r\n> Ann",
        " \\\n".join(WRAPPED),
        "\u200b".join(WRAPPED),
        INVITE.replace("--", "\u2014"),
        INVITE.replace("_", "\\_"),
    ],
)
def test_an_invite_is_found_in_what_was_pasted(text):
    assert Realm.from_invite(text) == Realm.from_invite(INVITE)
    assert "--" in INVITE


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f'"{INVITE[:-9]}\u2026" thanks', "damaged"),
        (f"{INVITE} or {Realm.generate('other').invite()}", "2 different invites"),
        ('Try "dep2p-invite-v9:abc"', "newer dep2p"),
        ("dep2p-invite-v1:" + "a " * 30_000, "damaged"),
    ],
    ids=["cut", "two", "newer", "long"],
)
def test_a_text_without_one_whole_invite_is_refused_with_the_cause(text, said):
    with pytest.raises(RealmFileError, match=said):
        Realm.from_invite(text)


def test_an_invite_is_read_from_a_file_with_a_byte_order_mark(cli):
    done = cli("realm", "join", "-", "--json", stdin=f"Voilà:\r\n{INVITE}\r\n".encode("utf-8-sig"))
    assert done.json["realm_id"] == REALM.realm_id


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_an_invite_in_another_encoding_is_refused_with_the_remedy(cli, encoding):
    done = cli("realm", "join", "-", stdin=f"Voilà:\r\n{INVITE}\r\n".encode(encoding))
    assert done.code and "save the file as UTF-8" in done.err


def test_a_realm_file_that_an_editor_has_saved_again_is_read_or_refused_with_the_remedy():
    assert Realm.from_file_bytes(REALM.to_file_bytes().decode().encode("utf-8-sig")) == REALM
    with pytest.raises(RealmFileError, match="save the file as UTF-8"):
        Realm.from_file_bytes(REALM.to_file_bytes().decode().encode("utf-16"))


def test_a_passphrase_in_utf_16_gives_no_realm(cli, tmp_path):
    (tmp_path / "words").write_bytes(f"{WORDS}\r\n".encode("utf-16"))
    done = cli("realm", "new", "team", "--passphrase-file", str(tmp_path / "words"))
    assert done.code and "UTF-8 without a byte order mark" in done.err


@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
@pytest.mark.parametrize(
    ("typed", "is_whole"), [("Here:\n\n" + "\n".join(WRAPPED) + "\nBye\n", True), (f"{INVITE[:-3]}\n\nBye\n", False)]
)
def test_the_prompt_takes_a_wrapped_invite_and_leaves_nothing_to_the_shell(typed, is_whole, monkeypatch):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        keys.write(typed.encode())
        text = read_invite(None, None)
        keys.write(b"next command\n")
        assert os.read(terminal, 100) == b"next command\n"
    assert (INVITE in text.replace("\n", "")) == is_whole


@pytest.mark.parametrize(
    ("content", "secret", "said"),
    [
        (f"{WORDS}\r\n\r\n".encode(), WORDS, ""),
        (f"{WORDS}\r\n".encode("utf-8-sig"), f"\ufeff{WORDS}", "byte order mark"),
        (f"{WORDS} \n".encode(), f"{WORDS} ", "white space at its end"),
        (f"{WORDS}\r\n  \r\n".encode(), f"{WORDS}\n  ", "white space at its end"),
        (f"{WORDS}\nnote\n".encode(), f"{WORDS}\nnote", "several lines"),
        (f"{WORDS}\u200b".encode(), f"{WORDS}\u200b", "U+200B"),
    ],
)
def test_a_passphrase_file_keeps_its_realm_and_unseen_characters_are_named(
    cli, tmp_path, monkeypatch, content, secret, said
):
    monkeypatch.setattr(credentials, "stretch_passphrase", lambda text, _name: hashlib.sha256(text.encode()).digest())
    (tmp_path / "words").write_bytes(content)
    done = cli("realm", "new", "team", "--passphrase-file", str(tmp_path / "words"), "--json")
    assert done.json["realm_id"] == Realm.from_passphrase(secret, "team").realm_id
    assert said in done.err if said else done.err == ""


@pytest.mark.parametrize(
    "words",
    [
        ("config", "check"),
        ("realm", "new", "team", "--passphrase-file"),
        ("realm", "join", "--file"),
        ("realm", "new", "team", "--governed", "--authority-key"),
    ],
)
def test_a_huge_file_is_refused_with_the_limit(cli, tmp_path, words):
    (tmp_path / "big").touch(0o600)
    os.truncate(tmp_path / "big", 2 << 30)
    done = cli(*words, str(tmp_path / "big"))
    assert done.code != 0 and "bytes" in done.err and "internal error" not in done.err


def test_the_name_of_a_file_in_place_of_its_invite_gets_the_right_command(cli, tmp_path):
    (path := tmp_path / "north.invite").write_text(INVITE)
    assert f"realm join --file {path}" in cli("realm", "join", str(path)).err
