"""Deadlines on real daemons, where the receiver's clock is three days ahead."""

import contextlib
import sys

import pytest
import trio

from bench.network.lab import Lab, why_not
from tests.simulation.history import History
from tests.simulation.operator import Operator
from tests.simulation.plan import Plan
from tests.simulation.real import LabNetwork, RealWorld
from tests.simulation.scripted import DAY_S

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(300)]

TTL_S = 3
COUNT = 100
OLD_PROGRAM = """
import sys, trio
from dep2p.client import Client

async def main():
    async with Client.open(data_dir=sys.argv[1]) as client:
        peer, queues = sys.argv[2], client.queues.of()
        async with client.listen("door") as sent, client.subscribe("door") as published:
            await client.send(peer, "door", b"sent", reliable=True, ttl_s=60)
            print((await anext(sent)).body.decode(), (await anext(published)).body.decode())
        async with queues.consume("jobs", "doors") as jobs:
            print((await anext(jobs)).body.decode())

trio.run(main)
"""


@contextlib.asynccontextmanager
async def two_daemons(root, network=None):
    async with trio.open_nursery() as nursery, contextlib.aclosing(RealWorld(root, nursery, 2, network)) as world:
        operator = Operator(world, History(Plan(0, machines=2, hubs=2), None))
        await operator._found_realm()
        world.set_clock(1, 3 * DAY_S)
        async with world.client(0) as office:
            yield world, office, operator._fleet.peers


async def test_no_held_command_runs_and_every_punctual_one_does(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    to_handlers, ran = trio.open_memory_channel(10 * COUNT)
    is_free = trio.Event()

    async def obey(message):
        to_handlers.send_nowait(bytes(message.body))
        if message.body == b"slow":
            await is_free.wait()

    async def command(body, ttl_s, count=COUNT, topic="door"):
        for number in range(count):
            if number % 2 and topic == "door":
                await office.send(peers[1], "door", body, reliable=True, ttl_s=ttl_s)
            else:
                await office.publish_reliably(topic, body, ttl_s=ttl_s)

    async def hold(topic="door"):
        await command(b"late", TTL_S, topic=topic)
        await trio.sleep(TTL_S + 0.5)

    async def expect(body, count=COUNT, topic="door"):
        await command(body, 120, count, topic)
        assert [await ran.receive() for _ in range(count)] == [body] * count

    with Lab() as lab:
        async with two_daemons(tmp_path, LabNetwork(lab, 2)) as (world, office, peers):
            await office.queues.of().create("kept", {"capture": "kept"})
            async with world.client(1) as door:
                door.on_notify("door")(obey)
                door.on_message("door")(obey)
                door.on_message("kept", durable="door")(obey)
                await door.handlers_ready()
                await trio.sleep(3)
                await expect(b"warm")
                await expect(b"warm", topic="kept")
                with world.frozen(1):
                    await hold()
                await expect(b"after a stop")
                with world.network.cut([1]):
                    await hold()
                await expect(b"after a cut")
                await expect(b"slow", 2)
                await hold()
                is_free.set()
                await expect(b"after a slow one")
            await hold("kept")
            async with world.client(1) as door:
                door.on_message("kept", durable="door")(obey)
                await expect(b"after an absence", topic="kept")


async def test_a_client_of_the_last_release_sends_and_gets_commands(tmp_path):
    async with two_daemons(tmp_path) as (world, office, peers):
        queues = office.queues.of()
        await queues.create("jobs")
        await queues.send("jobs", b"job", host=peers[0], ttl_s=120)

        @office.on_notify("door")
        async def answer(message):
            await office.publish_reliably("door", b"published", ttl_s=60)
            await office.send(peers[1], "door", message.body, reliable=True, ttl_s=60)

        program = ["-m", "tests.compatibility.last_release", "-c", OLD_PROGRAM, str(world.root / "1"), str(peers[0])]
        done = await trio.run_process([sys.executable, *program], capture_stdout=True)
        assert done.stdout.split() == [b"sent", b"published", b"job"]
