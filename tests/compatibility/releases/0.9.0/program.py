"""A program that uses what release 0.9.0 added. It must run, unchanged, on every later release.

It publishes lines concurrently, sends subclasses of the plain types, and reads what a FIFO channel holds back.
Do not adapt it to a release.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
PATIENCE_S = 120


class Celsius(float):
    pass


class Room(str):
    pass


async def concurrent_lines(client):
    lines = [b"%d" % number for number in range(200)]
    async with client.subscribe("orders") as orders:
        words = ["publish", "orders", "--lines", "--reliable", "--concurrency", "16"]
        command = await asyncio.create_subprocess_exec(DEP2P, *words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        written = asyncio.create_task(command.communicate(b"\n".join(lines)))
        assert [(await anext(orders)).body for _ in lines] == lines
    await written
    assert command.returncode == 0


async def subclasses_in_a_body(client):
    @client.on_request("reading")
    async def describe(reading: dict[str, str | float]) -> str:
        return f"{reading['room']}: {reading['value']}"

    await client.handlers_ready()
    reading = {"room": Room("hall"), "value": Celsius(21.5)}
    assert await client.request(await client.peer_id(), "reading", reading, response_type=str) == "hall: 21.5"


async def channel_that_holds_nothing_back(client):
    queues = client.queues.of("team")
    await queues.create("events", {"capture": "shop.>"})
    await queues.create_channel("events", "ledger")
    await (await client.publish_reliably("shop.placed", b"order")).wait()
    assert [each.held_back for each in (await queues.info("events")).channels] == [0]


async def file_with_a_special_space(client, root):
    source, inbox = Path(root, "Screenshot at 9.41\u202fAM.png"), Path(root, "inbox")
    source.write_bytes(b"picture")
    inbox.mkdir()
    async with client.receive_files(inbox) as received:
        await client.send_file(await client.peer_id(), source)
        assert (await anext(received)).path.name == source.name


async def main(root):
    async with asyncio.timeout(PATIENCE_S), Client.open(startup_wait_s=PATIENCE_S) as client:
        async with client.subscribe("start"):  # a subscription waits for the daemon
            await concurrent_lines(client)
        await subclasses_in_a_body(client)
        await channel_that_holds_nothing_back(client)
        await file_with_a_special_space(client, root)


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
    print("a program for release 0.9.0 runs")
