"""A program that uses what release 0.10.0 added. It must run, unchanged, on every later release.

It widens a queue, tells a transient member from a lasting one, publishes with `--reconnect`, and waits for a stop.
Do not adapt it to a release.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from dep2p import MessageTooLargeError, Realm
from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
PATIENCE_S = 120
LOOPBACK = "/ip4/127.0.0.1/tcp/0"


async def widened_queue(client):
    queues = client.queues.of("team")
    await queues.create("scans", {"message_bytes_max": 1_000})
    try:
        await queues.publish("scans", bytes(2_000))
    except MessageTooLargeError:
        await queues.set_message_size("scans", 4_000)
    else:
        raise AssertionError("the queue took a message above its limit")
    await queues.publish("scans", bytes(2_000))
    await queues.create("scans", {"message_bytes_max": 1_000})  # as at the program's next start


async def transient_member(client):
    realm = Realm.from_invite(await client.invite()).realm
    async with Client.embedded(realm, listen=[LOOPBACK], port_mapping="off") as script:
        await script.connect((await client.status()).listen[0])
        peer = await script.peer_id()
        while not any(each.peer == peer and each.is_transient for each in await client.members("team")):
            await asyncio.sleep(0.1)


async def reconnecting_lines(client):
    lines = [b"%d" % number for number in range(20)]
    async with client.subscribe("orders") as orders:
        words = ["publish", "orders", "--lines", "--reliable", "--reconnect"]
        command = await asyncio.create_subprocess_exec(DEP2P, *words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        written = asyncio.create_task(command.communicate(b"\n".join(lines)))
        assert [(await anext(orders)).body for _ in lines] == lines
    await written
    assert command.returncode == 0


async def main():
    async with asyncio.timeout(PATIENCE_S), Client.open(startup_wait_s=PATIENCE_S) as client:
        async with client.subscribe("start"):  # a subscription waits for the daemon
            pass
        await widened_queue(client)
        await transient_member(client)
        await reconnecting_lines(client)


if __name__ == "__main__":
    for name in [each for each in os.environ if each.startswith(("DEP2P_", "XDG_"))]:
        del os.environ[name]
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, contextlib.ExitStack() as stack:
        os.environ.update(HOME=root, DEP2P_DATA_DIR=f"{root}/node")
        subprocess.run([DEP2P, "realm", "new", "team"], check=True, capture_output=True)
        command = [DEP2P, "daemon", f"--listen={LOOPBACK}", "--set=node.port_mapping=off"]
        daemon = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(daemon.kill)
        asyncio.run(main())
        subprocess.run([DEP2P, "shutdown", "--wait"], check=True, capture_output=True)
        assert daemon.wait(PATIENCE_S) == 0
    print("a program for release 0.10.0 runs")
