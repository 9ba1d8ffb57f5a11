"""`queue consume` outlives a store that does not answer."""

import math
import os
import signal
import sys
import time
from collections import Counter
from types import SimpleNamespace

import anyio
import pytest

from dep2p import Backoff
from dep2p.cli.commands.queue import worker
from dep2p.cli.commands.queue.consume import _finish
from dep2p.cli.commands.queue.worker import CommandWorker, WorkerPlan
from dep2p.errors import StoreUnknownError


@pytest.fixture(autouse=True)
def connection_lasts(monkeypatch):
    monkeypatch.setattr(worker, "watch_connection_of", lambda _message: anyio.sleep_forever())
    monkeypatch.setattr(worker, "result_bytes_max", lambda _message: None)


class UnansweredMessage:
    """Its command ends only after a touch has failed, and its result fails too."""

    id, queue, channel, key, tags, priority, attempts, published_s, body = "1", "q", "c", "", (), 0, 1, 0.0, b""
    _was_sealed = False

    def __init__(self, touched):
        self.headers, self.deadline_s, self._touched = {}, 0.0, touched

    def scope(self):
        return anyio.CancelScope()

    async def touch(self):
        await self._touched.touch()
        raise StoreUnknownError("no answer")

    async def finish(self, durable):
        raise StoreUnknownError("no answer")


class Messages:
    def __init__(self, *messages):
        self._messages = messages

    async def __aiter__(self):
        for each in self._messages:
            yield each

    async def stop(self):
        self._messages = ()


def test_a_store_that_does_not_answer_ends_no_command_and_not_the_worker(tmp_path):
    touched, warnings, results = anyio.Path(tmp_path / "touched"), [], Counter()
    wait = f"import os, time\nwhile not os.path.exists({str(touched)!r}): time.sleep(0.01)"
    plan = WorkerPlan(
        command=[sys.executable, "-c", wait],
        jobs=1,
        retry=Backoff(0, 0),
        reject_status=None,
        timeout_s=600,
        drain_timeout_s=0,
    )

    async def work():
        messages = Messages(UnansweredMessage(touched), UnansweredMessage(touched))
        return await CommandWorker(SimpleNamespace(warn=warnings.append), plan, messages, results).work()

    assert anyio.run(work) == 0
    assert (results, len(warnings)) == ({"not confirmed": 2}, 2)


def test_a_consumer_that_prints_counts_a_result_without_an_answer():
    warnings, results = [], Counter()
    anyio.run(_finish, SimpleNamespace(warn=warnings.append), UnansweredMessage(None), results)
    assert (results, warnings) == ({"not confirmed": 1}, ["1: no answer"])


class EndlessMessage(UnansweredMessage):
    def __init__(self):
        self.headers, self.deadline_s, self.reason = {}, math.inf, ""

    async def touch(self):
        await anyio.lowlevel.checkpoint()

    async def requeue(self, _delay_s, reason):
        self.reason = reason


@pytest.mark.parametrize("has_own_timeout", [False, True])
def test_a_command_that_runs_out_of_time_is_reported_with_the_remedy(has_own_timeout):
    message, warnings = EndlessMessage(), []
    plan = WorkerPlan(
        command=[sys.executable, "-c", "import time; time.sleep(600)"],
        jobs=1,
        retry=Backoff(0, 0),
        reject_status=None,
        timeout_s=0.01,
        drain_timeout_s=0,
        has_own_timeout=has_own_timeout,
    )
    run = SimpleNamespace(warn=warnings.append, json=False)

    async def work():
        await CommandWorker(run, plan, Messages(message), Counter()).work()

    anyio.run(work)
    assert "`dep2p queue limit q --msg-timeout-max TIME`, and restart this worker" in warnings[0]
    assert (message.reason, "raise --timeout" in warnings[0]) == ("exit status 124 (timed out)", has_own_timeout)


def test_a_failure_has_the_end_of_standard_error_also_while_a_leftover_process_keeps_it_open(capfd, tmp_path):
    message, pid_file = EndlessMessage(), tmp_path / "pid"
    script = (
        "import pathlib, subprocess, sys; "
        "leftover = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)']); "
        f"pathlib.Path({str(pid_file)!r}).write_text(str(leftover.pid)); "
        "sys.exit('é' * 100_000 + '\\nthe header is truncated')"
    )
    plan = WorkerPlan(
        command=[sys.executable, "-X", "utf8", "-c", script],
        jobs=1,
        retry=Backoff(0, 0),
        reject_status=None,
        timeout_s=600,
        drain_timeout_s=0,
    )
    run = SimpleNamespace(warn=lambda _text: None, json=False)
    try:
        anyio.run(lambda: CommandWorker(run, plan, Messages(message), Counter()).work())
    finally:
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
    assert message.reason.startswith("exit status 1: éé") and message.reason.endswith("é the header is truncated")
    assert len(message.reason.encode()) <= 200
    assert capfd.readouterr().err == "é" * 100_000 + "\nthe header is truncated\n"


def test_a_command_that_fails_on_a_message_near_its_expiry_is_retried_soon():
    plan = WorkerPlan(
        command=(),
        jobs=1,
        retry=Backoff(900, 900),
        retry_age_max_s=600,
        reject_status=None,
        timeout_s=1,
        drain_timeout_s=0,
    )
    assert [plan.delay_s(4, time.time() - age_s) for age_s in (0, 700)] == [900, 1]


def plan_of(*command, jobs=1):
    return WorkerPlan(
        command=command, jobs=jobs, retry=Backoff(0, 0), reject_status=None, timeout_s=600, drain_timeout_s=0
    )


QUIET = SimpleNamespace(warn=lambda _text: None, json=False)


def test_the_standard_error_of_a_sealed_job_goes_only_to_the_workers_log(capfd):
    message = EndlessMessage()
    message.body, message._was_sealed = b"Ann earns 91,000", True
    anyio.run(lambda: CommandWorker(QUIET, plan_of("sh", "-c", "cat >&2; false"), Messages(message), Counter()).work())
    assert message.reason.startswith("exit status 1") and "Ann" not in message.reason
    assert capfd.readouterr().err == "Ann earns 91,000"


def test_a_message_that_comes_again_waits_for_its_first_command():
    events = []

    class Noting(CommandWorker):
        async def _run_command(self, _message, _output):
            events.append("begins")
            await anyio.wait_all_tasks_blocked()
            events.append("ends")
            return 1, ""

    anyio.run(lambda: Noting(QUIET, plan_of(jobs=2), Messages(EndlessMessage(), EndlessMessage()), Counter()).work())
    assert events == ["begins", "ends"] * 2
