"""A forked child neither keeps its parent's link open nor disturbs it."""

import subprocess
import sys

import pytest

from tests.daemon.api.harness import serving

pytestmark = pytest.mark.real

PARENT = """
import os, sys, anyio
from dep2p.client import Client

async def fork_at_each_step(steps):
    for _ in range(steps):
        if not os.fork():
            os.read(0, 1)
            os._exit(0)
        await anyio.sleep(0)

async def main():
    async with Client.open(sys.argv[1]) as client, anyio.create_task_group() as tasks:
        tasks.start_soon(fork_at_each_step, 3)  # while the link connects
        async with client.reply("x"):
            await fork_at_each_step(1)
            await client.status()
            os._exit(0)

anyio.run(main, backend=sys.argv[2])
"""


@pytest.mark.long_except("asyncio")
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_handler_ends_with_its_process_while_children_live_on(backend):
    with (
        serving() as served,
        subprocess.Popen([sys.executable, "-c", PARENT, served.socket, backend], stdin=subprocess.PIPE) as parent,
    ):
        assert parent.wait(60) == 0
        served.wait_until(lambda: "x" not in served.node.messaging().requests, "the handler is gone")
