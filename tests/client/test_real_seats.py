"""What the second run of a real program gets, after the first has left a backlog."""

import subprocess
import sys
import textwrap

import pytest

from dep2p.sync import Client
from tests.compatibility.data_directories.daemons import two_daemons

pytestmark = pytest.mark.real
PROGRAM = """
import asyncio, signal, sys
import dep2p.client, dep2p.sync
folder, topic = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: None)

def is_first_run():
    print("subscribed", flush=True)
    return input() == "first"
"""
BLOCKING = """
with dep2p.sync.Client(data_dir=folder) as client, client.subscribe(topic, keep_seat={keep_seat}) as messages:
    if not is_first_run():
        print(next(messages).body.decode())
    else:
{body}
"""
ASYNCIO = """
async def main():
  async with dep2p.client.Client.open(data_dir=folder) as client, client.subscribe(topic) as messages:
    if not is_first_run():
        print((await anext(messages)).body.decode())
    else:
{body}
try:
    asyncio.run(main())
except TimeoutError:
    pass
"""
STOPPED = "next(messages)\nsignal.raise_signal(signal.SIGTERM)"
PROGRAMS = {
    "script": (BLOCKING, None, "next(messages)", "new", 2),
    "own-signal": (BLOCKING, None, STOPPED, "new", 2),
    "unread": (ASYNCIO, None, "pass", "new", 3),
    "exit": (BLOCKING, None, "next(messages)\nsys.exit()", "new", 2),
    "kept": (BLOCKING, True, "next(messages)", "2", 0),
    "unkept": (BLOCKING, False, STOPPED, "new", 0),
    "busy-timeout": (ASYNCIO, None, "await anext(messages)\nraise TimeoutError", "1", 0),
    "held": (ASYNCIO, None, "await anext(messages)\nheld = messages.hold()", "1", 0),
}


@pytest.fixture(scope="module")
def node():
    with two_daemons() as (root, daemon, _):
        daemon.command("realm", "new", "home")
        daemon.start().ready()
        yield root / daemon.name


@pytest.mark.long_except("script", "own-signal", "unread", "kept")
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_script_begins_anew_and_a_service_continues(node, name):
    template, keep_seat, body, expected, dropped = PROGRAMS[name]
    code = PROGRAM + template.format(keep_seat=keep_seat, body=textwrap.indent(body, " " * 8))

    def run(which, bodies):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen([sys.executable, "-c", code, node, name], text=True, **pipes) as program:
            assert program.stdout.readline() == "subscribed\n"
            for each in bodies:
                client.publish_reliably(name, each).wait()
            output, log = program.communicate(which)
        assert program.returncode == 0, log
        return output.strip(), log

    with Client(data_dir=node) as client:
        client.on_message(name)(lambda _message: None)  # it confirms each message, so only the seat keeps that
        client.handlers_ready()
        _, log = run("first", [b"1", b"2", b"3"])
        assert f"backlog of {dropped} reliable messages is dropped. Pass keep_seat" in log if dropped else not log
        assert run("second", [b"new"])[0] == expected


SERVICE = """
import asyncio, contextlib, sys
import dep2p.client

async def read(messages):
    async for _ in messages:
        pass

async def cancelled(client):
    async def subscribe():
        async with client.subscribe("idle") as messages:
            began.set()
            await read(messages)
    began = asyncio.Event()
    task = asyncio.create_task(subscribe())
    await began.wait()
    await client.status()
    task.cancel()
    await asyncio.wait([task])

async def lifespan(client, **options):
    async with client.subscribe("idle", **options) as messages:
        task = asyncio.create_task(read(messages))
        await client.status()
        task.cancel()

async def chosen(client):
    await lifespan(client, keep_seat=True)

async def script(client):
    async with client.subscribe("idle") as messages:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await read(messages)

async def main():
    async with dep2p.client.Client.open(data_dir=sys.argv[1]) as client:
        for _ in range(2):
            await globals()[sys.argv[2]](client)
asyncio.run(main())
"""


@pytest.mark.parametrize(("ending", "warnings"), [("cancelled", 1), ("lifespan", 1), ("chosen", 0), ("script", 0)])
def test_a_reader_that_something_else_stops_is_warned_once_that_its_seat_is_gone(node, ending, warnings):
    log = subprocess.run(
        [sys.executable, "-c", SERVICE, node, ending], capture_output=True, text=True, check=True
    ).stderr
    assert len(log.splitlines()) == log.count("Pass keep_seat=True in a service") == warnings
