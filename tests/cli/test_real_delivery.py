"""Reliable messages between real daemons by the command line: kill -9 of both, the outbox, and wrong use."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.cli.real_daemons_setup import DEP2P, Person, finish, see_each_other, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def people(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Person, Person]]:
    """Ann sends, Bob receives."""
    root = tmp_path_factory.mktemp("delivery")
    with ExitStack() as stack:
        ann, bob = (stack.enter_context(Person(root, name)) for name in ("ann", "bob"))
        for person in (ann, bob):
            person.start()
            # The same port again after a restart: else two that were killed would never find each other.
            person.keep_port()
        ann.run("realm", "new", "team")
        bob.run("realm", "join", "-", data=ann.run("realm", "invite", "team").stdout)
        see_each_other(ann, bob)
        yield ann, bob


def _both_up(ann: Person, bob: Person) -> None:
    for person in (ann, bob):
        if person.daemon is None or person.daemon.poll() is not None:
            person.start()
    ann.run("outbox", "drop", "--all", expect=None)
    see_each_other(ann, bob)


def _nothing_waits(person: Person) -> bool:
    return not person.json("outbox", "ls")["items"]


def test_a_message_is_taken_and_said_to_be(people: tuple[Person, Person]) -> None:
    ann, bob = people
    listening = bob.background("listen", "orders", "--raw", "-n", "3")
    said = ann.run("send", bob.peer_id, "orders", "one", "--reliable")
    assert "has acknowledged 3 B" in said.stderr and said.stdout == ""
    sent = ann.json("send", bob.peer_id[-6:], "orders", "two", "--reliable", "-H", "kind=test")
    assert (sent["state"], sent["peer"], sent["tries"]) == ("acknowledged", bob.peer_id, 1)
    assert sent["id"].startswith(f"{bob.peer_id}:")
    assert ann.json("send", bob.peer_id, "orders", "3") == {"peer": bob.peer_id, "name": "orders", "sent": True}
    assert finish(listening)[0] == "onetwo3"
    assert ann.run("outbox", "ls").stderr == "no pending messages\n"


@pytest.mark.long
def test_many_reliable_publishes_are_each_confirmed_or_reported(people: tuple[Person, Person]) -> None:
    ann, bob = people
    reading = bob.background("subscribe", "rows", "--raw", "-n", "302")
    wait_for("Bob's subscription", lambda: ann.json("topic", "peers", "rows")["peers"])
    said = ann.run("publish", "rows", "--reliable", "--lines", data="a\r\nb\r\n").stderr
    assert "published 2 messages (2 B); all acknowledged" in said
    done = ann.json("publish", "rows", "{{n}},", "--reliable", "--count", "300")
    assert (done["messages"], done["unconfirmed"]) == (300, 0)
    assert sorted(finish(reading)[0].removeprefix("ab").split(",")[:-1], key=int) == [str(n) for n in range(1, 301)]
    unread = ("publish", "unread", "x", "--reliable", "--count", "3", "--critical", bob.peer_id, "-t", "0.2")
    assert "3 of 3 not confirmed" in ann.run(*unread, expect=1).stderr
    ann.run("outbox", "drop", "--all")


def test_a_publish_says_that_it_waits_for_a_group_that_has_just_ended(people: tuple[Person, Person]) -> None:
    ann, _bob = people
    worker = ann.background("subscribe", "chores", "--group", "crew", "--raw", "-n", "1")
    wait_for("the first job", lambda: ann.run("publish", "chores", "x", "--reliable", expect=None).returncode == 0)
    finish(worker)
    publish = ("publish", "chores", "y", "--reliable", "-t")
    wait_for("the worker's end", lambda: "has just ended" in ann.run(*publish, "0", expect=None).stderr)
    for many in ((), ("--count", "2")):
        said = ann.run(*publish, "0.2", *many, expect=1).stderr
        assert said.count("the only subscriber, on") == 1 and f"dep2p outbox replay --peer {ann.peer_id}" in said
    ann.run("outbox", "drop", "--all")


def test_concurrent_lines_arrive_once_and_in_order(people: tuple[Person, Person]) -> None:
    ann, bob = people
    lines = [f"{number:0{5_000 if number % 100 == 50 else 4}}," for number in range(600)]
    reading = bob.background("subscribe", "many", "--raw", "-n", "600")
    wait_for("Bob's subscription", lambda: ann.json("topic", "peers", "many")["peers"])
    said = ann.run("publish", "many", "--reliable", "--lines", "--concurrency", "64", data="\n".join(lines)).stderr
    assert "published 600 messages" in said and "all acknowledged" in said
    assert finish(reading)[0] == "".join(lines)
    assert "needs --reliable" in ann.run("publish", "many", "x", "--concurrency", "1", expect=2).stderr


@pytest.mark.long
def test_an_absent_peer_does_not_hide_the_acknowledgements_of_another(people: tuple[Person, Person]) -> None:
    ann, bob = people
    refused = ann.run("publish", "pair", "x", "--reliable", expect=4).stderr
    assert "--critical" in refused and "--on-no-peers" not in refused
    reading = bob.background("subscribe", "pair", "--raw")
    wait_for("Bob's subscription", lambda: ann.json("topic", "peers", "pair")["peers"])
    critical = ("--critical", bob.peer_id, "--critical", "self")  # no program of Ann's subscribes
    done = ann.run("publish", "pair", "x", "--reliable", "--count", "5", *critical, "-t", "3", "--json", expect=1)
    reading.terminate()
    reading.communicate()
    ann.run("outbox", "drop", "--all")
    assert [(each["peer"], each["messages"]) for each in json.loads(done.stdout)["missing"]] == [(ann.peer_id, 5)]


def test_a_publish_that_fails_for_one_peer_says_who_has_it(people: tuple[Person, Person]) -> None:
    ann, bob = people
    critical = ("--critical", bob.peer_id, "--critical", "self")
    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(ann.run, "publish", "half", "x", "--reliable", *critical, expect=1)
        wait_for("both messages", lambda: len(ann.json("outbox", "ls")["items"]) == 2)
        ann.run("outbox", "drop", "--peer", ann.peer_id)
        assert bob.run("subscribe", "half", "--raw", "-n", "1").stdout == "x"
    said = publishing.result().stderr
    assert "D5401" in said and "was acknowledged by" in said


def test_a_message_that_no_one_takes_waits_until_a_program_comes(people: tuple[Person, Person]) -> None:
    ann, bob = people
    waits = ann.run("send", bob.peer_id, "late", "one\n", "--reliable", "-t", "1")
    assert "keeps trying" in waits.stderr
    ann.run("send", bob.peer_id, "late", "two\n", "--reliable", "-t", "0")
    assert [item["tries"] for item in ann.json("outbox", "ls")["items"]] == [1, 1]
    assert "has a handler of notifies 'late'" in (bob.directory / "daemon.log").read_text()
    assert finish(bob.background("listen", "late", "--raw", "-n", "2"))[0] == "one\ntwo\n"
    wait_for("the end of both", lambda: _nothing_waits(ann))


WORKER = """
import sys, time
import trio
from dep2p.client import Client, Notification

async def main():
    async with Client.open() as client, client.listen("jobs") as jobs:
        print("waiting for jobs", file=sys.stderr, flush=True)
        async for job in jobs:
            if isinstance(job, Notification):
                print(job.body.decode(), flush=True)
                if job.body == b"last":
                    break
                if job.body == b"poison":
                    time.sleep(600)  # killed here, with the message in hand

trio.run(main)
"""


def test_a_program_that_is_killed_with_a_message_in_hand_loses_none(people: tuple[Person, Person]) -> None:
    ann, bob = people

    def worker() -> "subprocess.Popen[str]":
        child = subprocess.Popen(
            [sys.executable, "-c", WORKER],
            env=bob.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        bob.children.append(child)
        assert child.stderr is not None and child.stderr.readline() == "waiting for jobs\n"
        return child

    first = worker()
    for body in ("fine", "poison", "last"):
        ann.run("send", bob.peer_id, "jobs", body, "--reliable", "--timeout", "0")
    assert first.stdout is not None
    assert [first.stdout.readline() for _ in range(2)] == ["fine\n", "poison\n"]
    first.kill()
    first.wait()
    taken = bob.background("listen", "jobs", "-n", "2", "--json")
    assert [json.loads(line)["text"] for line in finish(taken)[0].splitlines()] == ["poison", "last"]
    wait_for("everything acknowledged", lambda: _nothing_waits(ann))


def test_a_lost_message_is_listed_and_sent_again(people: tuple[Person, Person]) -> None:
    ann, bob = people
    failed = ann.run("send", bob.peer_id, "gone", "one\n", "--reliable", "--ttl", "500ms", expect=1)
    assert "no program there accepted it" in failed.stderr
    assert "failed or expired: dep2p outbox ls --failed" in ann.run("outbox", "ls").stderr
    table = ann.run("outbox", "ls", "--failed").stdout.splitlines()
    assert "REASON" in table[0] and "expired" in table[1] and "no program there" in table[1]
    listening = bob.background("listen", "gone", "--raw", "-n", "1")
    assert "resending 1 message" in ann.run("outbox", "replay", table[1].split()[0]).stderr
    assert finish(listening)[0] == "one\n"
    assert ann.run("outbox", "replay", "--all", expect=1).stderr == "nothing was lost\n"
    assert "--reliable" in ann.run("send", bob.peer_id, "gone", "x", "--ttl", "5", expect=2).stderr
    assert "1ms to 30d" in ann.run("send", bob.peer_id, "gone", "x", "--reliable", "--ttl", "31d", expect=2).stderr
    assert "outbox ls --failed" in ann.run("outbox", "replay", "77", expect=2).stderr
    publish = ("publish", "prices", "x", "--reliable", "--critical", bob.peer_id)
    assert "D5402" in ann.run(*publish, "--ttl", "500ms", expect=1).stderr
    assert "--reliable" in ann.run("publish", "prices", "x", "--ttl", "5", expect=2).stderr
    assert "1ms to 30d" in ann.run(*publish, "--ttl", "31d", expect=2).stderr


def test_a_publish_is_acknowledged_by_the_critical_peers_app(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    reading = bob.background("subscribe", "prices", "--raw", "-n", "2")
    done = ann.run("publish", "prices", "up\n", "--reliable", "--critical", bob.peer_id)
    assert "acknowledged by" in done.stderr and bob.peer_id[-4:] in done.stderr
    told = ann.json("publish", "prices", "down\n", "--reliable", "--critical", bob.peer_id)
    assert (told["acknowledged_by"], told["missing"]) == ([bob.peer_id], {})
    assert finish(reading)[0] == "up\ndown\n"
    # Nobody reads it now: it is said who is missing, and that it is not over.
    early = ann.run("publish", "prices", "lost?", "--reliable", "--critical", bob.peer_id, "-t", "0")
    assert "acknowledged by no peer" in early.stderr and "keeps trying" in early.stderr
    assert [item["name"] for item in ann.json("outbox", "ls")["items"]] == ["prices"]
    assert finish(bob.background("subscribe", "prices", "--raw", "-n", "1"))[0] == "lost?"
    wait_for("its end", lambda: _nothing_waits(ann))


def test_dropping_by_id_by_peer_and_all(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    bob.kill(signal.SIGKILL)
    ids = [ann.json("send", bob.peer_id, "drop", "x", "--reliable", "-t", "0")["id"] for _ in range(7)]
    numbers = [each.rpartition(":")[2] for each in ids]

    def left() -> list[str]:
        return [item["id"] for item in ann.json("outbox", "ls")["items"]]

    assert left() == ids
    assert ann.run("outbox", "drop", ids[0]).stderr == "dropped 1 message\n"
    shown = [line.split()[0] for line in ann.run("outbox", "ls").stdout.splitlines()[1:]]
    assert ann.json("outbox", "drop", shown[0]) == {"dropped": 1}
    assert ann.json("outbox", "drop", f"{bob.peer_id[-4:]}:{numbers[2]}", numbers[3]) == {"dropped": 2}
    assert left() == ids[4:]
    for words in ([], [ids[5], "--all"]):
        assert "give exactly one of" in ann.run("outbox", "drop", *words, expect=2).stderr
    for wrong in ("", f"{ids[5]}0", ids[0]):
        # The good one in front of it stays, too: nothing is dropped by half.
        refused = ann.run("outbox", "drop", ids[5], wrong, expect=2)
        assert "PEER:NUMBER" in refused.stderr and "outbox ls" in refused.stderr, wrong
    problem = json.loads(ann.run("--json", "outbox", "drop", ids[0], expect=2).stderr)
    assert problem["code"] == "D1001"
    assert "D4001" in ann.run("outbox", "drop", "--peer", "nobody-at-all", expect=None).stderr
    assert left() == ids[4:]
    assert ann.json("outbox", "drop", "--peer", bob.peer_id) == {"dropped": 3}
    assert ann.run("outbox", "drop", "--all", expect=1).stderr == "no pending messages\n"
    assert json.loads(ann.run("--json", "outbox", "drop", "--all", expect=1).stdout) == {"dropped": 0}


def test_wrong_use_says_what_to_do(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    for words, said in (
        (("send", bob.peer_id, "orders", "x", "--reliable", "-t", "-1"), "'--timeout'"),
        (("send", bob.peer_id, "", "x", "--reliable"), "name"),
        (("publish", "prices", "x", "--critical", bob.peer_id), "--reliable"),
        (("publish", "prices", "x", "--any"), "--reliable"),
        (("publish", "prices", "x", "--public", "--reliable"), "only in a realm"),
        (("publish", "prices", "x", "--reliable", "--public"), "in a realm"),
    ):
        assert said in ann.run(*words, expect=2, data="").stderr, words
    unknown = ann.run("send", "12D3KooWnobody", "orders", "x", "--reliable", expect=None)
    assert unknown.returncode not in (0, 1) and "peer" in unknown.stderr
    unsubscribed = ann.run("publish", "empty", "x", "--reliable", expect=None)
    assert unsubscribed.returncode != 0 and "no peer to acknowledge" in unsubscribed.stderr
    elsewhere = ann.run("send", bob.peer_id, "orders", "x", "--reliable", "--realm", "nowhere", expect=None)
    assert elsewhere.returncode not in (0, 1) and "nowhere" in elsewhere.stderr


@pytest.mark.long
def test_kill_9_of_both_daemons_and_what_was_accepted_arrives_once(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    wait_for("Bob's address on Ann's disk", lambda: any((ann.directory / "members").glob("*.book")))
    bob.kill(signal.SIGKILL)
    accepted = ann.run("send", bob.peer_id, "late", "1\n", "--reliable", "--timeout", "0")
    assert "not acknowledged yet" in accepted.stderr and "outbox ls" in accepted.stderr
    sent = ann.json("send", bob.peer_id, "late", "2\n", "--reliable", "-t", "0")
    assert sent["state"] != "acknowledged"
    ann.kill(signal.SIGKILL)
    ann.start()
    waiting = ann.json("outbox", "ls")
    assert waiting["is_durable"] is True
    assert [(item["name"], item["peer"], item["size_bytes"]) for item in waiting["items"]] == [
        ("late", bob.peer_id, 2)
    ] * 2
    assert waiting["items"][1]["id"] == sent["id"]
    wait_for("a reason", lambda: ann.json("outbox", "ls")["items"][0]["last_error"])
    table = ann.run("outbox", "ls").stdout
    assert "/ip4/" not in table and bob.peer_id not in table
    assert "late" in table and "LAST ERROR" in table and f":{sent['id'].rpartition(':')[2]}" in table
    assert ann.run("outbox", "flush", "--timeout", "0", expect=1).stderr == (
        "2 messages still pending: dep2p outbox ls\n"
    )
    assert json.loads(ann.run("--json", "outbox", "flush", "-t", "0", expect=1).stdout) == {"left": 2}
    bob.start()
    listening = bob.background("listen", "late", "--raw", "-n", "3")
    flushed = ann.run("outbox", "flush", "--timeout", "50")
    assert flushed.stderr == "no pending messages\n"
    ann.run("send", bob.peer_id, "late", "3\n", "--reliable")
    assert finish(listening)[0] == "1\n2\n3\n"
    assert ann.json("outbox", "flush") == {"left": 0}


def _publishing(person: Person, topic: str, *options: str) -> "subprocess.Popen[str]":
    """`publish --reliable --lines` with one line so far, and its input still open."""
    words, pipe = [*DEP2P, "publish", topic, "--reliable", "--lines", *options], subprocess.PIPE
    child = subprocess.Popen(words, env=person.environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
    person.children.append(child)
    print("first", file=child.stdin, flush=True)
    return child


def test_a_lost_line_is_reported_while_the_input_is_still_open(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    publishing = _publishing(ann, "unread", "--critical", bob.peer_id, "--ttl", "1s")
    assert "a message has expired" in publishing.stderr.readline()
    assert "1 not confirmed" in publishing.communicate()[1] and publishing.returncode == 1


@pytest.mark.long
def test_reliable_lines_go_on_across_a_restart_of_the_daemon(people: tuple[Person, Person]) -> None:
    ann, bob = people
    _both_up(ann, bob)
    publishing = _publishing(ann, "log", "--critical", bob.peer_id, "--json")
    wait_for("the first line", lambda: not _nothing_waits(ann))
    ann.kill(signal.SIGTERM)
    ann.start()
    reading = bob.background("subscribe", "log", "--raw", "-n", "301")
    done = json.loads(publishing.communicate("more\n" * 300)[0])
    assert done["messages"] == 301 and done["unconfirmed"] <= 1
    assert len(finish(reading)[0]) == len("first" + "more" * 300)


def test_a_restarted_subscribe_gets_what_was_published_meanwhile_beside_a_logger(people):
    ann, bob = people
    _both_up(ann, bob)
    logger = bob.background("subscribe", "prices", "--raw", "-n", "2")
    first = bob.background("subscribe", "prices")
    first.kill()
    first.wait()
    ann.run("publish", "prices", "during", "--reliable")
    second = bob.background("subscribe", "prices")
    ann.run("publish", "prices", "after", "--reliable")
    assert finish(logger)[0] == "duringafter"
    assert "during" in second.stdout.readline()
    second.kill()
