"""`dep2p trace collect` among real daemons, while the collector and a member are killed."""

import signal
import subprocess
from contextlib import ExitStack

import pytest

from dep2p.traces.files import read_events, trace_files
from tests.cli.real_daemons_setup import DEP2P, WAIT_S, Person, finish, see_each_other, wait_for
from tests.cli.real_pubsub_setup import subscribed
from tests.forks.popen import ForkedPopen

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]
MESSAGES = 300


def events(*directories):
    return [event for path in trace_files(directories) for event in read_events(path)]


def test_every_event_is_collected_once_though_the_collector_and_a_member_are_killed(tmp_path):
    folder = tmp_path / "collected"
    folder.mkdir()

    def count(person, kind):
        return sum(event["kind"] == kind and event["node"] == person.peer_id for event in events(folder))

    def collector(*more):
        words = [*DEP2P, "trace", "collect", str(folder), "--start", "--every", "200ms", *more]
        ann.children.append(ForkedPopen(words, env=ann.environment, stdout=subprocess.PIPE, text=True))
        return ann.children[-1]

    def exchange():
        reader = bob.background("subscribe", "news", "-n", str(MESSAGES), "--raw")
        subscribed(ann, "news", bob)
        ann.run("publish", "news", "-", "--lines", data="hello\n" * MESSAGES)
        finish(reader)

    with ExitStack() as stack:
        ann, bob = (stack.enter_context(Person(tmp_path, name)) for name in ("ann", "bob"))
        ann.start()
        bob.start()
        ann.run("realm", "new", "team")
        bob.run("realm", "join", "-", data=ann.run("realm", "invite", "team").stdout)
        see_each_other(ann, bob)
        assert ann.run("trace", "start", "--all").stdout.count("tracing") == 2

        first = collector()
        wait_for("the first events", lambda: count(bob, "node_start"))
        assert "D7007" in ann.run("trace", "collect", str(folder), "--once", expect=None).stderr
        first.kill()
        first.wait(WAIT_S)
        exchange()
        written = bob.directory / "trace"
        wait_for("bob's writer", lambda: MESSAGES == sum(
            event["kind"] == "deliver" for path in written.rglob(".*.zst") for event in read_events(path)
        ))  # fmt: skip
        bob.kill(signal.SIGKILL)  # nobody has collected these deliveries
        absent = ann.run("trace", "status", "--all", expect=1)
        assert "unreachable" in absent.stdout and "D7008" in absent.stderr

        second = collector()
        bob.start()
        wait_for("the trace of the restarted member", lambda: count(bob, "node_start") == 2)
        wait_for("the deliveries", lambda: count(bob, "deliver") == MESSAGES)
        assert [each["state"] for each in ann.json("trace", "stop", "--all")["members"]] == ["idle", "idle"]
        second.terminate()
        assert finish(second, 143)[0].startswith("MEMBER")
        ann.run("trace", "collect", str(folder), "--once")

        assert sorted(map(str, events(folder))) == sorted(map(str, events(ann.directory / "trace", written)))
        assert count(ann, "publish") == MESSAGES

        impatient = collector("--no-reconnect")
        wait_for("a new trace", lambda: count(ann, "node_start") == 2)
        ann.kill(signal.SIGKILL)
        finish(impatient, 3)
