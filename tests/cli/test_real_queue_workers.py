"""The life of `queue consume --exec` and `queue put` as processes: signals, kill -9, a full queue, a restart."""

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.real_daemons_setup import DEP2P, Person, finish, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def ann(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    with Person(tmp_path_factory.mktemp("workers"), "ann") as person:
        person.start()
        yield person


def line_of(child: "subprocess.Popen[str]", *, errors: bool = False) -> str:
    stream = child.stderr if errors else child.stdout
    assert stream is not None
    return str(stream.readline())


@pytest.mark.long
def test_a_worker_that_is_stopped_costs_no_attempt_and_leaves_no_process(ann: Person, tmp_path: Path) -> None:
    """A process that lived on would keep the worker's output open, and `finish` waits for its end."""
    ann.run("queue", "create", "long")
    ann.run("queue", "put", "long", "one", "two", "--header", "size=3")
    go = tmp_path / "go"
    work = f"sh -c 'echo $(cat) $DEP2P_ATTEMPTS $DEP2P_HEADERS; (until [ -e {go} ]; do sleep 0.05; done); true'"

    def worker(expected: str, *options: str) -> "subprocess.Popen[str]":
        child = ann.background("queue", "consume", "long", "c", "--exec", work, *options)
        assert line_of(child) == f'{expected} {{"size": "3"}}\n'
        return child

    child = worker("one 1", "--drain-timeout", "0", "--max-in-flight", "2")
    child.terminate()
    assert "released" in finish(child, 143)[1]
    child = worker("one 1")
    child.kill()
    finish(child, -signal.SIGKILL)
    child = worker("one 2", "--drain-timeout", "10m")
    child.terminate()
    assert line_of(child, errors=True).startswith("stopping")
    go.touch()
    assert finish(child, 143)[0] == ""
    ended = ann.run("queue", "consume", "long", "c", "-x", "sleep 600", "--timeout", "0.1", "-n1", "--json", expect=1)
    assert json.loads(ended.stdout).items() >= {"attempts": 1, "exit_status": 124, "result": "requeued"}.items()


def test_a_program_that_cannot_run_costs_no_attempt(ann: Person, tmp_path: Path) -> None:
    ann.run("queue", "create", "typo")
    ann.run("queue", "put", "typo", "x")
    script = tmp_path / "work"
    for content, status in ((b"#!/bin/sh\r\n", 127), (b"\x00no program", 126)):
        script.write_bytes(content)
        script.chmod(0o755)
        assert "D6006" in ann.run("queue", "consume", "typo", "c", "--exec", str(script), expect=status).stderr
    assert ann.json("queue", "receive", "typo", "c")["attempts"] == 1


@pytest.mark.parametrize(("options", "waits_s"), [((), 10), (("--max-attempts", "5"), 1)])
def test_a_failed_command_waits_longer_each_time_unless_the_attempts_are_set(ann: Person, options, waits_s) -> None:
    name = f"failing-{waits_s}"
    ann.run("queue", "create", name, *options)
    ann.run("queue", "put", name, "job")
    began_s = time.time()
    ann.run("queue", "consume", name, "c", "--exec", "false", "--count", "2", expect=1)
    ended_s = time.time()
    assert began_s + 1 <= ann.json("queue", "peek", name, "--channel", "c")["due_s"] - waits_s <= ended_s


@pytest.mark.long
def test_a_stopped_consumer_is_ended_and_goes_on_when_it_runs_again(ann: Person) -> None:
    ann.run("queue", "create", "hung", "--msg-timeout", "1")
    child = ann.background("queue", "consume", "hung", "c", "--json")
    child.send_signal(signal.SIGSTOP)
    ann.run("queue", "put", "hung", "{{n}}", "--count", "10")
    wait_for("its end", lambda: "time out unread" in (ann.directory / "daemon.log").read_text())
    (channel,) = ann.json("queue", "info", "hung")["channels"]
    assert (channel["ready"], channel["dead"], channel["consumers"]) == (10, 0, 0)
    child.send_signal(signal.SIGCONT)
    lines = [json.loads(line_of(child)) for _ in range(2)]
    assert [line.get("event") for line in lines] == ["interrupted", "resumed"], "stale lines are not handled"
    missing = {str(number) for number in range(1, 11)}
    while missing:  # on a slow machine some come twice
        missing.discard(json.loads(line_of(child)).get("text"))
    child.kill()


@pytest.mark.long
def test_put_says_that_it_waits_and_stores_each_message_once_over_kill_9(ann: Person) -> None:
    ann.run("queue", "create", "small", "--max-messages", "1500")
    words = [*DEP2P, "queue", "put", "small", "{{n}}", "--count", "2500"]
    child = subprocess.Popen(words, env=ann.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    ann.children.append(child)
    assert line_of(child, errors=True).startswith("waiting for the queue small")
    wait_for("a full queue", lambda: ann.json("queue", "info", "small")["messages"] == 1500)
    assert "D5205" in ann.run("queue", "put", "small", "a", "b", "--timeout", "0.1", expect=6).stderr
    ann.kill(signal.SIGKILL)
    assert line_of(child, errors=True).startswith("interrupted")  # a restart between two tries would go unnoticed
    ann.start()
    taken = ann.run("queue", "consume", "small", "c", "--count", "2500", "-q").stdout.split()
    assert taken == [str(number) for number in range(1, 2501)]
    assert "reconnected after" in finish(child)[1]
