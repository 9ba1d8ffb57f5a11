"""A program that uses what release 0.8.0 added. It must run, unchanged, on every later release.

It transfers a file, handles messages concurrently, holds one, replaces a handler, keeps a seat, and finds a channel.
Do not adapt it to a release.
"""

import asyncio
import contextlib
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from dep2p import FileTransferError
from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
PATIENCE_S = 120


async def files(client, root):
    source, inbox, reports = Path(root, "photo.raw"), Path(root, "inbox"), []
    source.write_bytes(os.urandom(1_000_000))
    inbox.mkdir()
    me = await client.peer_id()
    async with client.receive_files(inbox, file_bytes_max=2_000_000) as received:
        await client.send_file(me, source, progress=lambda file: reports.append((file.done_bytes, file.size_bytes)))
        assert (await anext(received)).path.read_bytes() == source.read_bytes()
        source.write_bytes(bytes(3_000_000))
        try:
            await client.send_file(me, source)
        except FileTransferError as refusal:
            assert refusal.reason
        else:
            raise AssertionError("a file over the receiver's limit was accepted")
    assert reports == sorted(reports) and reports[-1] == (1_000_000, 1_000_000)


async def concurrent_handler(client):
    both_run = asyncio.Barrier(2)

    @client.on_message("jobs.>", concurrency=2, order_by="topic")
    async def work(_job):
        await both_run.wait()

    await client.handlers_ready()
    for receipt in [await client.publish_reliably(topic, b"job") for topic in ("jobs.a", "jobs.b")]:
        await receipt.wait()


async def held_message_and_kept_seat(client):
    async with client.subscribe("batches", keep_seat=True) as messages:
        for body in (b"1", b"2"):
            await client.publish_reliably("batches", body)
        assert (await anext(messages)).body == b"1"
        confirm = messages.hold()
        assert (await anext(messages)).body == b"2"
        messages.hold()
        await confirm()
    async with client.subscribe("batches", keep_seat=True) as messages:
        assert (await anext(messages)).body == b"2"


async def replaced_handler(client):
    for version in (b"first", b"second"):

        @client.on_request("version", replace=True)
        async def answer(_request, version=version):
            return version

        await client.handlers_ready()
        assert await client.request(await client.peer_id(), "version", b"") == version


async def channel_of_an_endless_capture(client):
    await client.queues.of("team").create("events", {"capture": "shop.>", "retention_s": math.inf})
    await client.queues.of("team").create_channel("events", "billing")
    await (await client.publish_reliably("shop.placed", b"order")).wait()
    queues = await client.queues.find("events", channel="billing")
    async with queues.consume("events", "billing") as jobs:
        job = await anext(jobs)
        assert job.body == b"order"
        await job.finish()
    async with client.subscribe("shop.>", since_s=math.inf) as history:
        assert (await anext(history)).body == b"order"


async def main(root):
    async with asyncio.timeout(PATIENCE_S), Client.open(startup_wait_s=PATIENCE_S) as client:
        async with client.subscribe("start"):  # a subscription waits for the daemon
            await files(client, root)
        await concurrent_handler(client)
        await held_message_and_kept_seat(client)
        await replaced_handler(client)
        await channel_of_an_endless_capture(client)


if __name__ == "__main__":
    for name in [each for each in os.environ if each.startswith(("DEP2P_", "XDG_"))]:
        del os.environ[name]
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, contextlib.ExitStack() as stack:
        os.environ.update(HOME=root, DEP2P_DATA_DIR=f"{root}/node")
        subprocess.run([DEP2P, "realm", "new", "team"], check=True, capture_output=True)
        command = [DEP2P, "daemon", "--listen=/ip4/127.0.0.1/tcp/0", "--set=node.port_mapping=off"]
        daemon = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(daemon.kill)
        asyncio.run(main(root))
    print("a program for release 0.8.0 runs")
