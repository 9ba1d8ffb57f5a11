"""A program that uses what release 0.7.0 added. It must run, unchanged, on every later release.

It starts before its daemon and its queue, reads the lag of a durable name, and restarts a service that is behind.
Do not adapt it to a release.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
PATIENCE_S = 120
SERVICE = """
import sys
from dep2p.sync import Client
with Client(startup_wait_s=60) as client, client.subscribe("orders") as messages:
    print("subscribed", flush=True)
    for each in messages:
        print(each.body.decode(), flush=True)
        sys.stdin.readline()
"""


@contextlib.contextmanager
def running(*command, **options):
    with subprocess.Popen(command, text=True, stderr=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


async def lines(process, count):
    return [(await asyncio.to_thread(process.stdout.readline)).strip() for _ in range(count)]


async def start_in_any_order(client, stack):
    finding = asyncio.create_task(client.queues.find("jobs"))
    stack.enter_context(running(DEP2P, "daemon", "--listen=/ip4/127.0.0.1/tcp/0", "--set=node.port_mapping=off"))
    async with client.subscribe("orders"):
        assert not finding.done()
    await client.queues.of("team").create("jobs")
    await (await finding).publish("jobs", b"job")


async def lag_of_a_durable_name(client):
    await client.queues.of("team").create("readings", {"capture": "sensors.>"})
    async with client.subscribe("sensors.>", durable="archive") as messages:
        await client.publish_reliably("sensors.temp", b"20")
        assert (await anext(messages)).body == b"20"
    while "dep2p_durable_lag{" not in await client.admin.metrics():
        await asyncio.sleep(0.2)


async def a_service_keeps_its_backlog(client, script, stop):
    orders = ["1", "2", "3"]
    script.write_text(SERVICE)
    with running(sys.executable, script, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stuck:
        assert await lines(stuck, 1) == ["subscribed"]
        for each in orders:
            await (await client.publish_reliably("orders", each.encode())).wait()
        assert await lines(stuck, 1) == orders[:1]
        stuck.send_signal(stop)
        await asyncio.to_thread(stuck.wait)
    await client.status()  # by its answer, the daemon has seen the service end
    with running(sys.executable, script, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as restarted:
        assert await lines(restarted, 4) == ["subscribed", *orders]


async def main(root, stack):
    async with asyncio.timeout(PATIENCE_S), Client.open(startup_wait_s=PATIENCE_S) as client:
        await start_in_any_order(client, stack)
        await lag_of_a_durable_name(client)

        @client.on_message("orders")
        async def display(_order):
            """Confirm each order, so that only the service's seat still has it."""

        await client.handlers_ready()
        for stop in (signal.SIGTERM, signal.SIGKILL):
            await a_service_keeps_its_backlog(client, Path(root, f"until_{stop.name}.py"), stop)


if __name__ == "__main__":
    for name in [each for each in os.environ if each.startswith(("DEP2P_", "XDG_"))]:
        del os.environ[name]
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, contextlib.ExitStack() as stack:
        os.environ.update(HOME=root, DEP2P_DATA_DIR=f"{root}/node")
        subprocess.run([DEP2P, "realm", "new", "team"], check=True, capture_output=True)
        asyncio.run(main(root, stack))
    print("a program for release 0.7.0 runs")
