"""A command's processes end with their worker, unless the command has finished."""

import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]

WORKER = """
import contextlib, sys, anyio
from dep2p.cli.framework.children import guarded_child
from dep2p.cli.framework.error_tail import ErrorTail

async def main():
    with contextlib.closing(ErrorTail()) as errors:
        async with guarded_child(sys.argv[1:], {}, stderr=errors.pipe) as child:
            print("started", flush=True)
            if await anyio.to_thread.run_sync(sys.stdin.readline):
                await child.wait()
        await errors.end(100)

anyio.run(main)
"""
ENDLESS = "echo started; exec sleep 600"


def worker_of(*command):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([sys.executable, "-c", WORKER, *command], text=True, **pipes)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(
    "command", [("timeout", "600", "sh", "-c", ENDLESS), ("sh", "-c", f"timeout 600 sh -c '{ENDLESS}'; true")]
)
def test_a_command_in_a_process_group_of_its_own_ends_with_its_worker(command, is_killed):
    """A process that lived on would keep the worker's output open."""
    with worker_of(*command) as worker:
        assert [worker.stdout.readline() for _ in range(2)] == ["started\n"] * 2
        if is_killed:
            worker.kill()
        assert worker.communicate()[0] == ""
    assert worker.returncode == (-signal.SIGKILL if is_killed else 0)


def test_a_step_that_a_finished_command_has_left_behind_can_log_after_the_workers_end(tmp_path):
    go = tmp_path / "go"
    with worker_of("sh", "-c", f"(until [ -e {go} ]; do sleep 0.05; done; echo late >&2; echo done) &") as worker:
        print(file=worker.stdin, flush=True)
        assert worker.wait() == 0
        go.touch()
        assert worker.communicate() == ("started\ndone\n", "late\n")
