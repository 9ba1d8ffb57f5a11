"""The blocking client in a process that gevent has patched."""

import os
import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest

pytestmark = pytest.mark.real
PROGRAM = Path(__file__).with_name("gevent_program.py")


@pytest.mark.long_except("patched")
@pytest.mark.parametrize("order", ["patched", "preloaded"])
def test_the_client_works_among_greenlets(order, client, data_dir):
    with client.subscribe("green-exit") as last_words:
        ran = subprocess.run([sys.executable, PROGRAM, data_dir, order], capture_output=True, text=True, timeout=100)
        assert ran.returncode == 0 and "Traceback" not in ran.stderr, ran.stdout + ran.stderr
        assert ran.stdout.split() == re.findall(r"@check\ndef (\w+)", PROGRAM.read_text())
        assert next(last_words).body == order.encode()


APP = """
import celery, celery.signals
from django.utils.asyncio import async_unsafe
from dep2p.sync import Client

client, app = Client(), celery.Celery(broker="memory://")

def meet():
    answer = client.request(client.peer_id(), "all-here", b"", timeout_s=60)
    client.publish_buffered("met", async_unsafe(lambda: answer)())  # the check before each query of Django

def web(environ, respond):
    meet()
    respond("200 OK", [])
    return []

task = app.task(meet)
celery.signals.worker_ready.connect(lambda **_: [task.delay() for _ in range(5)], weak=False)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "gunicorn -k gevent -b fd://{} app:web",
        "gunicorn -k gevent -b fd://{} --preload app:web",
        "celery -A app worker -P gevent -c 5",
    ],
)
def test_one_worker_of_a_real_server_waits_in_five_calls_at_once(command, client, data_dir, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    all_here = threading.Barrier(5)
    client.on_request("all-here")(lambda _request: b"%d" % all_here.wait(60))
    client.handlers_ready()
    with client.subscribe("met") as met, socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        arguments = [sys.executable, "-m", *command.format(listener.fileno()).split()]
        env = os.environ | {"DEP2P_DATA_DIR": str(data_dir), "HOME": str(tmp_path)}
        server = stack.enter_context(subprocess.Popen(arguments, cwd=tmp_path, env=env, pass_fds=[listener.fileno()]))
        stack.callback(server.terminate)
        for _ in range(5):
            stack.enter_context(socket.create_connection(listener.getsockname())).sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert sorted(int(each.body) for each in islice(met, 5)) == list(range(5))
    assert server.returncode == 0
