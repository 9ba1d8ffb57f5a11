"""`queue put --wait` prints result N as line N, and fails if a job has no result."""

import json
import subprocess

import pytest

from dep2p.cli.commands.queue import result_order
from tests.cli.real_daemons_setup import Person, finish
from tests.forks.popen import ForkedPopen


def test_early_results_wait_in_a_file(monkeypatch):
    monkeypatch.setattr(result_order, "_MEMORY_BYTES", 1)
    order = result_order.ResultOrder()
    taken = [[*order.take(index, b"x" * index)] for index in (2, 1, 0, 3, 5, 4)]
    order.close()
    assert [[index for index, _ in each] for each in taken] == [[], [], [0, 1, 2], [3], [], [4, 5]]
    assert all(result == b"x" * index for each in taken for index, result in each)


def waiting(person, *arguments):
    command = [*person.program, "queue", "put", "jobs", *arguments]
    child = ForkedPopen(command, env=person.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    person.children.append(child)
    return child


@pytest.mark.real
@pytest.mark.timeout(120)
def test_results_are_printed_in_order_and_a_lost_one_fails_the_command(tmp_path):
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("queue", "create", "jobs")
        refused = ann.run("queue", "put", "jobs", "--wait", "--count", "2000000", "x", expect=2)
        assert "--count is 2,000,000" in refused.stderr
        jobs = ("late", "300000", "0", "1")
        put = waiting(ann, *jobs, "--wait", "--name", "n", "--json")
        work = "sh -c 'n=$(cat); [ $n != late ] || { [ $DEP2P_ATTEMPTS = 2 ] && echo late; exit; }; seq $n'"
        consume = ("queue", "consume", "jobs", "c", "--exec", work, "--requeue-delay", "1", "--count", "5")
        ann.run(*consume, expect=1)
        ended = [json.loads(line) for line in finish(put, 1)[0].splitlines()]
        assert [(each["index"], each["status"]) for each in ended] == list(
            enumerate(["finished", "no_result", "finished", "finished"])
        )
        for options, lines in (((), ["late", "", "", "1"]), (("--unordered",), ["1", "late"])):
            put = waiting(ann, *jobs, "--wait", *options)
            ann.run(*consume, expect=1)
            output, errors = finish(put, 1)
            assert output.splitlines() == lines and "job 1 of the batch" in errors
        put = waiting(ann, "1", "2", "--wait", "--name", "off")
        ann.run("queue", "consume", "jobs", "c", "--exec", "cat", "--count", "1")
        ann.run("queue", "batch", "cancel", "jobs", "off", "--yes")
        output, errors = finish(put, 1)
        assert output == "1\n\n" and "job 1 of the batch 'off' was dropped" in errors
