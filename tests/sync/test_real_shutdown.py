"""Each way in which a blocking worker ends finishes the work in hand, and charges no other job an attempt."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from uuid import uuid4

import pytest

from dep2p.sync import Client
from tests.examples.programs import wait_for

pytestmark = pytest.mark.real
GEVENT = "from gevent import monkey; monkey.patch_all()"
WORKER = """
import os, signal, sys, threading, time
from dep2p.sync import Client
signal.signal(signal.SIGINT, signal.default_int_handler)
client, name = Client(data_dir=sys.argv[1], drain_timeout_s=100), sys.argv[2]
begun = threading.Semaphore(0)

def work(message):
    begun.release()
    while name in client.offered_services():  # until the worker has begun to stop
        time.sleep(0.02)
    client.publish_buffered(name, message.body)
    return b"done"

def start():
    client.on_request(name, group="workers")(work)
    client.handlers_ready()
    client.queues.consumer(name, "workers", work, concurrency=1).__enter__()
    print("ready", flush=True)
    begun.acquire(), begun.acquire()

def serve(number):
    def send():
        while signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            time.sleep(0.01)
        os.kill(os.getpid(), number)
    threading.Thread(target=send).start()
    client.serve()
    assert client.healthy()
"""
ENDINGS = {
    "block": ("with client: start()", 0),
    "exit": ("with client: start(); sys.exit(3)", 3),
    "unclosed": ("start()", 0),
    "ctrl_c": ("with client: start(); signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
    "sigterm": ("start(); threading.Timer(0, os.system, [f'kill {os.getpid()}']).start(); client.wait_closed()", -15),
    "serve_ctrl_c": ("start(); serve(signal.SIGINT)", 0),
    "serve_sigterm": ("start(); serve(signal.SIGTERM)", 0),
}


@contextmanager
def running(program, *arguments):
    with subprocess.Popen([sys.executable, "-c", program, *arguments], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.long_except("threads-serve_sigterm")
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("patch", ["", pytest.param(GEVENT, marks=pytest.mark.long)], ids=["threads", "gevent"])
def test_a_worker_finishes_its_request_and_its_job(ending, patch, client, data_dir, me):
    name, (last_line, status) = uuid4().hex, ENDINGS[ending]
    jobs = client.queues.create(name)
    jobs.publish_many([b"first", b"second", b"third"])
    with client.subscribe(name) as results, running(patch + WORKER + last_line, data_dir, name) as worker:
        assert worker.stdout.readline() == "ready\n"
        assert client.request(me, name, b"request", timeout_s=60) == b"done"
        assert worker.wait(60) == status
        assert {each.body for each in islice(results, 2)} == {b"request", b"first"}
    with jobs.consume("workers") as left:
        for job in islice(left, 2):
            assert job.body != b"first" and job.attempts == 1
            job.finish()


@pytest.mark.long_except("threads")
@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "gevent"])
def test_sigterm_ends_an_idle_program_after_its_buffered_messages(patch, client, data_dir):
    program = "client.publish_buffered(name, b'last'); print(flush=True); client.wait_closed()"
    with client.subscribe("idle") as results, running(patch + WORKER + program, data_dir, "idle") as worker:
        worker.stdout.readline()
        worker.terminate()
        assert worker.wait(60) == -signal.SIGTERM
        assert next(results).body == b"last"


BUSY_MAIN_THREADS = {
    "sleep": "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM}); time.sleep(600)",
    "c_call": "sqlite3.connect('').execute('with recursive n as (select 1 union all select 1 from n) '"
    "'select count(*) from n')",
}


@pytest.mark.long_except("sleep")
@pytest.mark.parametrize("busy", BUSY_MAIN_THREADS)
def test_sigterm_drains_and_kills_though_the_main_thread_never_handles_it(busy, client, data_dir, me):
    program = "import sqlite3; start(); threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGTERM]).start(); "
    client.queues.create(busy).publish(b"job")
    with running(WORKER + program + BUSY_MAIN_THREADS[busy], data_dir, busy) as worker:
        assert worker.stdout.readline() == "ready\n"
        assert client.request(me, busy, b"request", timeout_s=60) == b"done"
        assert worker.wait(60) == -signal.SIGTERM


def test_sigterm_just_after_a_fork_kills_the_child_and_only_the_child(data_dir):
    early = "import os; os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), 15))"
    program = """
client.on_request(name)(work)
client.handlers_ready()
if not os.fork():
    os._exit(0)
assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGTERM
assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
client.close()
for thread in threading.enumerate():
    if thread.name == "dep2p-sigterm":
        thread.join()
"""
    with running(early + WORKER + program, data_dir, "forking") as worker:
        assert worker.wait(60) == 0


def test_sigterm_lets_a_consume_loop_finish_its_job(client, data_dir):
    program = """
with client.queues.consume(name, "workers") as jobs:
    for job in jobs:
        signal.raise_signal(signal.SIGTERM)
        client.healthy()
        job.finish()
"""
    jobs = client.queues.create("looped")
    jobs.publish_many([b"first", b"second"])
    with running(WORKER + program, data_dir, "looped") as worker:
        assert worker.wait(60) == -signal.SIGTERM
    with jobs.consume("workers") as left:
        assert [(each.body, each.attempts) for each in islice(left, 1)] == [(b"second", 1)]


def test_a_handler_that_closes_its_client_is_answered_and_serve_returns(client, data_dir, me):
    with Client(data_dir=data_dir) as server, ThreadPoolExecutor() as threads:
        server.on_request("quit")(lambda _request: server.close() or b"bye")
        server.handlers_ready()
        answer = threads.submit(client.request, me, "quit", b"")
        server.serve()
        assert answer.result() == b"bye"


def test_a_stuck_handler_holds_up_the_end_only_for_the_drain_timeout(client, data_dir, me, caplog):
    begun, release, before = threading.Event(), threading.Event(), signal.getsignal(signal.SIGTERM)
    with Client(data_dir=data_dir, drain_timeout_s=0.05) as server:
        server.on_notify("stuck")(lambda _message: begun.set() or release.wait())
        server.handlers_ready()
        client.notify(me, "stuck", b"")
        wait_for("the handler", begun.is_set)
    release.set()
    assert "did not finish within 0.05 s" in caplog.text
    assert signal.getsignal(signal.SIGTERM) in (before, signal.SIG_DFL)


def test_a_negative_drain_timeout_is_refused(data_dir):
    with pytest.raises(ValueError, match="drain_timeout_s"):
        Client(data_dir=data_dir, drain_timeout_s=-1)
