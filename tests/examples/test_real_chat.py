"""examples/chat.py on members that sleep, crash and change their address."""

import signal
from contextlib import closing

import pytest

from tests.daemon.processes import DaemonProcess
from tests.examples.programs import Program, unexpected, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]


def chat(member, name):
    return closing(Program(member, "chat", name, ready="* you are up to date"))


def shown(program):
    return [line.split(" ", 2)[2].strip() for line in list(program.lines) if not line.startswith("*")]


def is_here(member, program):
    return any(member.peer_id[-6:] in line for line in program.said("* here:")[-1:])


@pytest.mark.long
@pytest.mark.parametrize("absence", ["moves", "sleeps"])
def test_a_member_who_returns_sees_each_message_once(team, absence):
    said = []

    def say(author, name, *readers):
        author.type(text := f"{absence} {len(said)}")
        said.append(f"{name}: {text}")
        wait_for(said[-1], lambda: all(said[-1] in shown(each) for each in (author, *readers)))

    with chat(team.ann, "ann") as ann, chat(team.bob, "bob") as bob:
        wait_for("presence", lambda: is_here(team.bob, ann) and is_here(team.ann, bob))
        say(bob, "bob", ann)
        if absence == "moves":
            team.bob.end(signal.SIGKILL)
        else:
            team.bob.daemon.process.send_signal(signal.SIGSTOP)
        try:
            say(ann, "ann")
            wait_for("bob's absence", lambda: not is_here(team.bob, ann))
        finally:
            if absence == "moves":
                team.bob.daemon = DaemonProcess(team.bob.directory, "--listen=/ip4/127.0.0.2/tcp/0")
                team.bob.wait_ready()
            else:
                team.bob.daemon.process.send_signal(signal.SIGCONT)
        wait_for("bob's return", lambda: is_here(team.bob, ann) and said[-1] in shown(bob))
        say(bob, "bob", ann)
        with chat(team.eve, "eve") as eve:
            wait_for("the history", lambda: set(said) <= set(shown(eve)))
        for program in (ann, bob, eve):
            assert sorted(each for each in shown(program) if absence in each) == sorted(said), program.lines
            assert not unexpected(program.errors)
