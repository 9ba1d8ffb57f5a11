"""The examples of the README and of the tutorial's last section run as written."""

import os
import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.test_real_daemons import Person, wait_for

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text()
TWO_PEOPLE = (ROOT / "docs/tutorial/first-messages.md").read_text()


def test_the_first_two_commands_are_make_targets() -> None:
    first_block = re.search(r"```\n(.*?)```", README, re.DOTALL)
    assert first_block is not None
    commands = [line.split("#")[0].split() for line in first_block[1].splitlines()]
    assert commands == [["make", "run"], ["make", "test"]]
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {"run", "test"} <= set(targets)


def test_its_commands_are_those_of_the_walk() -> None:
    shown = re.findall(r"(?:^|&& )(dep2p .*?)(?= +[&#])", README, re.MULTILINE)
    walked = TWO_PEOPLE + (ROOT / "docs/howto/traces.md").read_text()
    assert shown and all(command in walked for command in shown)


def test_each_page_waits_for_a_daemon_that_it_starts_in_the_background() -> None:
    text = README + "".join(page.read_text("utf-8") for page in ROOT.glob("docs/*/*.md"))
    next_commands = re.findall(r"dep2p .*daemon.* &\s+(.*)", text)
    assert next_commands
    assert [each for each in next_commands if "status --wait" not in each] == []


def test_its_links_lead_somewhere() -> None:
    for target in re.findall(r"\]\(([^)#]+)\)", README):
        assert (ROOT / target).exists(), target


def commands(block: str) -> list[list[str]]:
    """The words of each line, without its comment."""
    return [shlex.split(re.split(r"\s{2,}#", line)[0]) for line in block.splitlines()]


@pytest.mark.real
@pytest.mark.unforked
@pytest.mark.timeout(300)
def test_the_commands_of_two_people_run_as_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Person(tmp_path, "ann") as ann, Person(tmp_path, "bob") as bob:
        ann.start()
        bob.start()
        walk(ann, bob)


def is_up(at: Person, other: Person) -> bool:
    return any(
        each["peer"] == other.peer_id and each["state"] == "up" for each in at.json("realm", "members")["members"]
    )


def walk(ann: Person, bob: Person, when_founded: Callable[[], None] = lambda: None) -> None:
    """What a comment names in back-quotes is there before the command of its line."""
    anns, bobs = re.findall(r"^```\n(dep2p daemon &\n.*?)```", TWO_PEOPLE, re.MULTILINE | re.DOTALL)
    Path("inbox").mkdir()
    Path("video.mkv").write_bytes(os.urandom(100_000))
    Path("work.sh").write_text("#!/bin/sh\ncat >worked.txt\n")
    Path("work.sh").chmod(0o755)
    start, wait, new, invite, reply = commands(anns)
    assert start == ["dep2p", "daemon", "&"]
    ann.run(*wait[1:])
    ann.run(*new[1:])
    when_founded()
    secret = ann.run(*invite[1:]).stdout
    ann.background(*reply[1:])
    printed: dict[str, str] = {}
    for words in commands(bobs)[1:]:
        words = [ann.peer_id[-4:] if word == "f3Qa" else word for word in words]
        if words[:3] == ["tail", "-f", "prices.log"]:
            bob.background(*words[5:])
            continue
        if words[1:3] == ["realm", "join"]:
            bob.run(*words[1:], data=secret)
            wait_for("Ann at Bob's", lambda: is_up(bob, ann))
            readers = [line for line in re.findall(r"`dep2p (.*?)`", bobs) if line.startswith(("l", "su", "st"))]
            assert len(readers) == 4
            for line in readers:
                ann.background(*shlex.split(line))
            continue
        printed[" ".join(words[1:3])] = bob.run(*words[1:]).stdout
    assert printed[f"request {ann.peer_id[-4:]}"] == "hello bob\n"
    (consume,) = re.findall(r"`dep2p (queue consume .*?)`", bobs)
    bob.run(*shlex.split(consume), "--count", "1")
    assert Path("worked.txt").read_text() == "resize a.jpg"
    assert Path("inbox/video.mkv").read_bytes() == Path("video.mkv").read_bytes()
