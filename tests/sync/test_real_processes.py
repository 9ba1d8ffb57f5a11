"""The blocking client over a fork, at the exit of its program, and under Ctrl-C."""

from itertools import islice

import pytest

from tests.examples.programs import wait_for
from tests.sync.real_processes_setup import run, start

pytestmark = pytest.mark.real


def test_a_forked_child_has_its_own_links_and_leaves_those_of_its_parent_alone(data_dir):
    program = """
me, jobs, topic = client.peer_id(), client.queues.create("forked"), client.join("forked")
client.on_request("pid")(lambda request: b"%d" % os.getpid())
client.handlers_ready()
parent = client.request(me, "pid", b"")
with client, client.subscribe("forked") as messages:
    for number in range(2):
        if not (child := os.fork()):
            assert client.request(me, "pid", b"") == parent
            jobs.publish(b"job")
            topic.publish(b"%d" % number)
            try:
                next(messages)
            except RuntimeError as error:
                print("after the fork" in str(error), flush=True)
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0
        print(next(messages).body, client.request(me, "pid", b"") == parent, flush=True)
    print(len(client.queues.peek("forked", count=9)))
"""
    assert run(program, data_dir) == ("True\nb'0' True\nTrue\nb'1' True\n2\n", "", 0)


def test_a_child_does_not_keep_the_handlers_of_its_dead_parent_registered(client, data_dir):
    program = """
client.on_request("orphan", group="g")(lambda request: b"")
client.handlers_ready()
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
"""
    with start(program, data_dir) as process:
        assert process.stdout.readline() == "forked\n"
        assert "orphan" in client.offered_services()
        process.kill()
        wait_for("the end of the service", lambda: "orphan" not in client.offered_services())


@pytest.mark.long_except("import multiprocessing; multiprocessing.get_context('fork').Process(target=publish).start()")
@pytest.mark.parametrize(
    "ending",
    [
        "publish()",
        "with client: publish(); sys.exit()",
        "import multiprocessing; multiprocessing.get_context('fork').Process(target=publish).start()",
    ],
)
def test_a_program_that_never_closes_its_client_exits_and_its_messages_arrive(ending, client, data_dir):
    program = """
def publish():
    client.subscribe("never left").__enter__()
    for number in range(300):
        client.publish_buffered("exit", b"%d" % number)
"""
    with client.subscribe("exit") as messages:
        assert run(program + ending, data_dir) == ("", "", 0)
        assert [each.body for each in islice(messages, 300)] == [b"%d" % number for number in range(300)]


def test_messages_that_fail_at_exit_are_reported(tmp_path):
    _, errors, code = run("client.publish_buffered('topic', b'')", tmp_path)
    assert "buffered messages that failed: 1" in errors and code == 0


def test_a_daemon_that_does_not_answer_delays_the_exit_for_a_limited_time(tmp_path):
    program = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
Client(tcp=f"localhost:{listener.getsockname()[1]}", drain_timeout_s=0.2).publish_buffered("topic", b"")
"""
    _, errors, code = run(program, tmp_path)
    assert "1 buffered messages" in errors and "Traceback" not in errors and code == 0


def test_ctrl_c_ends_every_wait_and_the_client_goes_on(data_dir):
    program = """
import itertools, socket
me = client.peer_id()
client.on_request("stuck")(lambda request: threading.Event().wait())
client.handlers_ready()
listener = socket.create_server(("127.0.0.1", 0))
silent = Client(tcp=f"127.0.0.1:{listener.getsockname()[1]}")
with client.subscribe("quiet") as messages:
    for wait in (
        lambda: client.request(me, "stuck", b"", timeout_s=60),
        lambda: dep2p.sync.timeout(60)(client.request)(me, "stuck", b""),
        lambda: next(messages),
        client.wait_closed,
        lambda: silent.subscribe("topic").__enter__(),
        lambda: silent.publish_from("topic", itertools.repeat(bytes(9_999))),
        lambda: [silent.publish_buffered("topic", b"") for _ in itertools.count()],
        silent.flush,
        silent.close,
    ):
        try:
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
            wait()
        except KeyboardInterrupt:
            print("interrupted")
    client.publish("quiet", b"on")
    print(next(messages).body)
"""
    printed, errors, code = run(program, data_dir)
    assert (printed, code) == ("interrupted\n" * 9 + "b'on'\n", 0), errors
    assert "buffered messages" in errors and "Traceback" not in errors


def test_the_timeout_of_a_programs_own_alarm_reaches_it(data_dir):
    program = """
def alarm(*_):
    raise TimeoutError("own")
me = client.peer_id()
client.on_request("alarm")(lambda request: signal.setitimer(signal.ITIMER_REAL, 0.1) and threading.Event().wait())
client.handlers_ready()
signal.signal(signal.SIGALRM, alarm)
try:
    client.request(me, "alarm", b"", timeout_s=60)
except TimeoutError as error:
    print(error)
"""
    assert run(program, data_dir) == ("own\n", "", 0)


def test_an_embedded_node_stays_with_the_parent_and_ends_at_its_exit(tmp_path):
    program = """
from dep2p import Realm
from dep2p.host import loop_watch
loop_watch.LOGGED_S = float("inf")  # a busy machine may hold up the loop, which is no fault of the fork
client = Client.embedded(Realm.generate("inside"), listen=["/ip4/127.0.0.1/tcp/0"])
me = client.peer_id()
if not (child := os.fork()):
    try:
        client.peer_id()
    except RuntimeError as error:
        print(error)
    sys.exit()
print(os.waitpid(child, 0)[1], client.peer_id() == me)
"""
    refusal = "the embedded node runs in the parent process: start it after the fork"
    assert run(program, tmp_path) == (f"{refusal}\n0 True\n", "", 0)
