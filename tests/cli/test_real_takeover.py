"""Two daemons that stand by for each other, and the command line of a member that comes while the first is away."""

import itertools
import json
import signal
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.cli.real_daemons_setup import DEP2P, Person, finish, see_each_other, wait_for
from tests.storage import servers

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.mark.long
def test_a_member_that_comes_while_the_first_node_is_away_names_both(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server = servers.postgres()
        stack.callback(server.remove)
        server.start()
        ann, bob, carl = (stack.enter_context(Person(tmp_path, name)) for name in ("ann", "bob", "carl"))
        for broker in (ann, bob):
            (broker.directory / "config.toml").write_text(f'[queues]\nstore = "{server.url}"\nstandby = true\n')
            with socket.create_server(("127.0.0.1", 0)) as free:
                broker.listen = f"/ip4/127.0.0.1/tcp/{free.getsockname()[1]}"
            broker.start()
        ann.run("realm", "new", "team")
        bob.run("realm", "join", "-", data=ann.run("realm", "invite", "team", "--role", "admin").stdout)
        see_each_other(ann, bob)
        assert ann.json("status")["queues"]["owner"] == ann.peer_id
        ann.run("queue", "create", "jobs", "--dedup-window", "1h", "--realm", "team")
        once = ("queue", "put", "jobs", "one", "--id", "17", "--realm", "team")
        first = ann.json(*once)
        ann.kill(signal.SIGTERM)
        wait_for("the failover", lambda: bob.json("status")["queues"]["owner"] == bob.peer_id)
        again = bob.json(*once)
        assert (again["already"], again["id"]) == (True, first["id"])

        carl.start()
        carl.run("realm", "join", "-", data=bob.run("realm", "invite", "team").stdout)
        see_each_other(carl, bob)
        both = ("--realm", "team", "--peer", f"{ann.peer_id},{bob.peer_id[-6:]}")
        alone = [*DEP2P, "queue", "put", "jobs", "two", "--realm", "team", "--peer", ann.peer_id]
        waiting = subprocess.Popen(
            alone, env=carl.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        carl.children.append(waiting)
        carl.run("queue", "put", "jobs", "three", *both)
        finish(waiting)  # it has heard of the other one, too
        lines = carl.run("queue", "consume", "jobs", "c", "--count", "3", "--json", *both).stdout.splitlines()
        assert {json.loads(line)["text"] for line in lines} == {"one", "two", "three"}
        error = carl.run("queue", "info", "jobs", "--peer", f"{ann.peer_id},nobody", expect=4).stderr
        assert "no known peer matches 'nobody'" in error


@pytest.mark.long
def test_a_fifo_queue_with_shards_outlasts_two_failovers_and_an_expansion(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server = servers.postgres()
        stack.callback(server.remove)
        server.start()
        ann, bob, carl, dora = (stack.enter_context(Person(tmp_path, name)) for name in ("ann", "bob", "carl", "dora"))
        for broker in (ann, bob, carl):
            (broker.directory / "config.toml").write_text(f'[queues]\nstore = "{server.url}"\nstandby = true\n')
        ann.start()
        ann.run("realm", "new", "team")
        for member in (bob, carl, dora):
            member.start()
            member.run("realm", "join", "-", data=ann.run("realm", "invite", "team").stdout)
        for pair in itertools.combinations((ann, bob, carl, dora), 2):
            see_each_other(*pair)
        team = ("--realm", "team")
        wait_for("the group", lambda: len(ann.json("status")["queues"]["nodes"]) == 3)
        nodes = ("--node", "self", "--node", dora.peer_id)
        ann.run("queue", "create", "jobs", "--partitions", "4", "--order", "strict", *nodes, *team)
        numbers = itertools.count()

        def put() -> None:
            for key in range(10):
                lines = "".join(f"{next(numbers)}\n" for _ in range(25))
                dora.run("queue", "put", "jobs", "--lines", "--key", f"k{key}", *team, data=lines)

        def fail_over(owner: Person, *others: Person) -> Person:
            owner.kill(signal.SIGKILL)
            wait_for("the failover", lambda: others[0].json("status")["queues"]["owner"] not in ("", owner.peer_id))
            return next(each for each in others if each.peer_id == others[0].json("status")["queues"]["owner"])

        def is_announced(broker: Person) -> bool:
            return all(each.peer_id in broker.json("status")["queues"]["nodes"] for each in (bob, carl))

        put()
        second = fail_over(ann, bob, carl)
        put()
        with psycopg.connect(server.url, autocommit=True) as database:
            (schema,) = database.execute("select schemaname from pg_tables where tablename = 'nodes'").fetchone()
            aging = f"update {schema}.nodes set seen_at = seen_at - interval '2 days' where peer = %s"
            database.execute(aging, (ann.peer_id,))
        wait_for("the group to forget", lambda: ann.peer_id not in second.json("status")["queues"]["nodes"])
        wait_for("the group", lambda: is_announced(second))
        third = fail_over(second, bob if second is carl else carl)
        put()
        third.run("queue", "expand", "jobs", "6", *nodes, *team)
        put()
        lines = dora.run("queue", "consume", "jobs", "c", "--fifo", "--count", "1000", "--json", *team).stdout
        jobs = [(job["key"], int(job["text"])) for job in map(json.loads, lines.splitlines())]
        assert sorted(jobs, key=lambda job: job[0]) == sorted((f"k{n // 25 % 10}", n) for n in range(1_000))
