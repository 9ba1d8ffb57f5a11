"""Whole programs that share a client between event loops, threads and forks, and get signals."""

import asyncio
import signal
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from dep2p import NotInFlightError, Realm, sync
from dep2p.client import Client
from tests.examples.programs import Member, wait_for
from tests.sync.real_processes_setup import run, start

pytestmark = pytest.mark.real
needs_fork = pytest.mark.skipif(sys.platform != "linux", reason="it calls the C library's fork")
FORK_IN_C = """
import ctypes

def fork_in_c():
    # Python makes the GIL anew only after its own fork. A child of C's fork can hang on the GIL if a thread of the
    # parent was waiting for it, so the client's thread is parked first, and nothing interrupts it on its way there.
    parked, gate, interval_s = threading.Lock(), threading.Lock(), sys.getswitchinterval()
    parked.acquire(), gate.acquire()
    sys.setswitchinterval(1000)
    client._thread.soon(lambda: (parked.release(), gate.acquire()))
    parked.acquire()
    child = ctypes.PyDLL(None).fork()
    sys.setswitchinterval(interval_s)
    gate.release()
    return child
"""


@pytest.fixture(scope="module")
def member():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, closing(Member(Path(folder) / "d")) as started:
        started.wait_ready()
        with sync.Client(data_dir=started.directory) as client:
            client.join_realm(Realm.generate("team"))
        yield started


@pytest.fixture
def client(member):
    with sync.Client(data_dir=member.directory) as opened:
        yield opened


def test_threads_may_run_the_loop_of_a_client_in_turn(member, client):
    with closing(asyncio.new_event_loop()) as loop:
        block = Client.open(data_dir=member.directory)
        opened = loop.run_until_complete(block.__aenter__())
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
            for pool in (first, second):
                assert pool.submit(loop.run_until_complete, opened.topics()).result() == client.topics()
        loop.run_until_complete(block.__aexit__(None, None, None))


@pytest.mark.parametrize("sender", ["buffer", "producer"])
def test_what_a_fixture_has_opened_in_a_loop_that_rests_sends_in_the_loop_of_a_test(member, sender):
    program = f"""
import asyncio
from dep2p.client import Client as AsyncClient

async def fixture():
    made = await block.__aenter__()
    blocks.append(made.queues.producer("{sender}"))
    return made, await blocks[0].__aenter__() if "{sender}" == "producer" else None

async def test():
    if producer:
        await producer.publish(1)
    else:
        await made.publish_buffered("{sender}", 1)
        await made.flush()

client.queues.create("{sender}")
with client.subscribe("{sender}", keep_seat=False) as messages:
    block, blocks, loop = AsyncClient.open(data_dir=sys.argv[1]), [], asyncio.new_event_loop()
    made, producer = loop.run_until_complete(fixture())
    asyncio.run(test())
    print(int((client.queues.peek("{sender}")[0] if producer else next(messages)).body), flush=True)
os._exit(0)
"""
    assert run(program, member.directory)[0] == "1\n"


def test_a_mock_of_getpid_is_no_fork(client):
    jobs = client.queues.create("mocked")
    with jobs.consume("workers") as messages:
        with patch("os.getpid", return_value=1):
            jobs.publish(b"job")
        next(messages).finish(durable=True)
    assert client.queues.peek("mocked") == []


@pytest.mark.parametrize("call", ["publish", "publish_buffered"])
def test_a_client_of_an_earlier_asyncio_run_says_that_it_is_closed(member, call):
    program = f"""
import asyncio
from dep2p.client import Client as AsyncClient
from dep2p.client import DaemonUnreachableError

async def opened():
    made = await block.__aenter__()
    await made.publish("runs", 0)
    return made

with client.subscribe("runs", keep_seat=False) as messages:
    block = AsyncClient.open(data_dir=sys.argv[1])
    made = asyncio.run(opened())
    next(messages)
    for number in (1, 2):
        try:
            asyncio.run(made.{call}("runs", number))
            print(int(next(messages).body), flush=True)
        except (RuntimeError, DaemonUnreachableError) as error:
            print("closed" if "the client is closed" in str(error) else error, flush=True)
os._exit(0)
"""
    done = run(program, member.directory)
    assert done[0].split() == ["closed"] * 2, done


@needs_fork
def test_a_client_that_was_used_before_a_fork_in_c_works_in_the_child_and_spares_its_files(member, tmp_path):
    program = f"""{FORK_IN_C}
jobs = client.queues.create("forked")
client.on_request("pid")(lambda request: b"")
client.handlers_ready()
client.request(client.peer_id(), "pid", b"")  # opens the direct link
for closes_all in (False, True):
    if not (child := fork_in_c()):
        signal.alarm(60)
        if closes_all:
            os.closerange(3, 100)
        logs = [open(f"{tmp_path}/{{closes_all}}{{n}}", "wb", buffering=0) for n in range(10)]
        jobs.publish(b"by a handle")
        client.queues.publish("forked", b"by the client")
        for log in logs:
            log.write(b"x")
        os._exit(0)
    print(os.waitpid(child, 0)[1])
print(len(client.queues.peek("forked", count=9)))
"""
    assert run(program, member.directory) == ("0\n0\n4\n", "", 0)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"x"] * 20


@needs_fork
def test_a_buffered_publish_may_be_the_first_call_after_a_fork_in_c(member):
    program = f"""{FORK_IN_C}
with client.subscribe("buffered") as messages:
    client.publish_buffered("buffered", b"parent")
    client.flush()
    if not (child := fork_in_c()):
        signal.alarm(60)
        client.publish_buffered("buffered", b"child")
        client.flush()
        os._exit(0)
    os.waitpid(child, 0)
    client.publish("buffered", b"end")
    for message in messages:
        if message.body == b"end":
            break
        print(message.body.decode())
"""
    assert run(program, member.directory) == ("parent\nchild\n", "", 0)


@needs_fork
@pytest.mark.parametrize("fork", ["os.fork", "fork_in_c"])
def test_a_signal_handler_may_call_the_client_while_a_child_forgets_its_parent(member, fork):
    """A finalizer can run at the same places. Each child gets its signal at another call of that code."""
    program = f"""{FORK_IN_C}
import itertools
from dep2p.sync import forks
client.queues.create(name := "{fork[:2]}")
client.publish("forks", b"", on_no_peers="ok")  # opens the direct link
parent, signalled = os.getpid(), []

def use_client(*_signal):
    client.publish("forks", b"", on_no_peers="ok")
    client.queues.publish(name, b"")

def trace(frame, _event, _argument):
    if os.getpid() not in (parent, forks._pid) and next(calls) == place:
        signal.alarm(30)
        signalled.append(place)
        signal.raise_signal(signal.SIGUSR1)

signal.signal(signal.SIGUSR1, use_client)
for place in itertools.count():
    calls = itertools.count()
    sys.settrace(lambda frame, *rest: "/dep2p/sync/" in frame.f_code.co_filename and trace(frame, *rest) or None)
    if not (child := {fork}()):
        use_client()
        os._exit(0 if signalled else 1)
    sys.settrace(None)
    if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        break
use_client()
print(status, place > 3, len(client.queues.peek(name, count=100)) - 2 * place)
"""
    assert run(program, member.directory) == ("1 True 2\n", "", 0)


CELLS = """
for version in ("first", "second"):
    client.on_request("cell", replace=True)(lambda request, version=version: version.encode())
    client.handlers_ready()
    before = signal.getsignal(signal.SIGINT)

    def tell_when_serving(version=version):
        while signal.getsignal(signal.SIGINT) is before:
            time.sleep(0.01)
        print(version, flush=True)

    threading.Thread(target=tell_when_serving, daemon=True).start()
    client.serve()
"""


def test_after_ctrl_c_a_client_serves_new_handlers(member, client):
    with start(CELLS, member.directory) as process:
        try:
            for version in ("first", "second"):
                assert process.stdout.readline() == f"{version}\n"
                assert client.request(client.peer_id(), "cell", b"") == version.encode()
                process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
            assert process.stderr.read().count("serve() waits again") == 1
        finally:
            process.kill()


def test_one_sigterm_ends_every_later_serve(member):
    with start(CELLS, member.directory) as process:
        try:
            assert process.stdout.readline() == "first\n"
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


def test_three_threads_on_one_loop_lose_no_job_when_their_program_gets_sigterm(member, client):
    program = """
def work():
    for job in messages:
        os.write(1, b"took %b\\n" % job.body)
        if int(job.body) in (5, 6):
            threading.Event().wait()
        os.write(1, b"did %b\\n" % job.body)
        job.finish()

client = Client(data_dir=sys.argv[1], drain_timeout_s=0.5)
with client.queues.consume("terminated", "workers", max_in_flight=3) as messages:
    for _ in range(3):
        threading.Thread(target=work, daemon=True).start()
    sys.stdin.read()
"""
    jobs, lines = client.queues.create("terminated"), []
    jobs.publish_many(list(range(30)))
    with start(program, member.directory) as process:
        try:
            while not {"took 5\n", "took 6\n"} <= set(lines):
                lines.append(process.stdout.readline())
                assert lines[-1]
            process.terminate()
            assert process.wait(60) == -signal.SIGTERM
            lines += process.stdout.readlines()
        finally:
            process.kill()
    done = {int(line.split()[1]) for line in lines if line.startswith("did")}
    with jobs.consume("workers") as messages, sync.timeout(60):
        while done != set(range(30)):
            done.add(int((job := next(messages)).body))
            job.finish()


def test_three_threads_on_one_loop_lose_no_job_when_the_daemon_is_killed(member, client):
    def work():
        for job in messages:
            if int(job.body) >= 10 and not is_back.is_set():
                holding.append(job)
                is_back.wait(60)
            done.add(int(job.body))
            with suppress(NotInFlightError):
                job.finish()

    jobs, done, holding, is_back = client.queues.create("restarted"), set(), [], threading.Event()
    jobs.publish_many(list(range(30)))
    with ThreadPoolExecutor(3) as pool:
        with jobs.consume("workers", max_in_flight=3) as messages:
            workers = [pool.submit(work) for _ in range(3)]
            wait_for("a job in each thread", lambda: len(holding) == 3)
            member.restart(signal.SIGKILL)
            is_back.set()
            wait_for("all jobs", lambda: done == set(range(30)))
        assert [each.result() for each in workers] == [None] * 3
