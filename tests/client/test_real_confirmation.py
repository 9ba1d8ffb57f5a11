"""A real subscriber's confirmations are not lost with its process or its link, although it waits for no reply."""

import signal
import sys

import anyio
import pytest
import trio

from dep2p.client import Client
from dep2p.control.link import ReliablePublishOp
from tests.client.faults.proxy import FaultyProxy
from tests.compatibility.data_directories.daemons import two_daemons

pytestmark = pytest.mark.real
PROGRAM = """
import os, sys, anyio, dep2p.client, dep2p.sync
folder, topic, library = sys.argv[1:]

def handle(message):
    if message.body == b"450":
        os._exit(0)
    if message.body == b"100":
        print(flush=True)
        input()

async def main():
    async with dep2p.client.Client.open(data_dir=folder) as client, client.subscribe(topic) as messages:
        print(flush=True)
        async for message in messages:
            handle(message)

if library == "blocking":
    with dep2p.sync.Client(data_dir=folder) as client, client.subscribe(topic) as messages:
        print(flush=True)
        for message in messages:
            handle(message)
else:
    anyio.run(main, backend=library)
"""


@pytest.fixture(scope="module")
def daemon():
    with two_daemons() as (_root, started, _):
        started.command("realm", "new", "home")
        yield started.start().ready()


async def publish_together(client, topic, numbers):
    await client._transport.perform_all([ReliablePublishOp(topic, b"%d" % each) for each in numbers])


async def until_pending(client, topic, count):
    with anyio.fail_after(60):
        while True:
            if (found := sum(each.topic == topic for each in (await client.outbox.listing()).items)) <= count:
                break
            await anyio.sleep(0.05)
    assert found == count


@pytest.mark.parametrize("library", ["asyncio", "trio", "blocking"])
async def test_a_program_that_dies_after_450_messages_leaves_450_receipts(daemon, library):
    """The daemon is paused for a while, so that the program's confirmations fill its socket."""
    await die_after_450(daemon.process, daemon.root / daemon.name, [sys.executable], library)


async def die_after_450(daemon, folder, python, library):
    command = [*python, "-c", PROGRAM, folder, library, library]
    async with Client.open(data_dir=folder) as client:
        async with await anyio.open_process(command, stderr=None) as program:
            await program.stdout.receive()
            await (await client.publish_reliably(library, b"first")).wait()
            program.send_signal(signal.SIGSTOP)
            await publish_together(client, library, range(500))
            program.send_signal(signal.SIGCONT)
            await program.stdout.receive()
            await until_pending(client, library, 400)
            daemon.send_signal(signal.SIGSTOP)
            try:
                await program.stdin.send(b"\n")
                with anyio.move_on_after(1):
                    await program.wait()
            finally:
                daemon.send_signal(signal.SIGCONT)
        await until_pending(client, library, 50)


async def test_confirmations_that_are_lost_with_their_link_cause_no_repeat(daemon):
    folder, got = daemon.root / daemon.name, []
    proxy = FaultyProxy(daemon.root / "proxy.sock", folder / "control.sock")
    async with trio.open_nursery() as nursery, Client.open(data_dir=folder) as publisher:
        await nursery.start(proxy.serve)
        async with Client.open(proxy.path) as client:

            @client.on_message("cut")
            async def handle(text: str) -> None:
                got.append(int(text))
                if text == "10":
                    proxy.fail("loss")
                elif text == "20":
                    proxy.fail("restart")
                    proxy.heal()

            await client.handlers_ready()
            await (await publisher.publish_reliably("cut", b"-1")).wait()
            await publish_together(publisher, "cut", range(50))
            await publish_together(publisher, "cut", range(50, 100))
            await until_pending(publisher, "cut", 0)
            assert got == list(range(-1, 100))
        nursery.cancel_scope.cancel()
