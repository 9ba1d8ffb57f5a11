"""Sends commands by every way to slow programs, across cut links, frozen machines, restarts and suspends.

No two machines agree on any clock, and the programs reach their daemon from a machine of their own. The rules are:

1. No program begins a command after its ``ttl_s``.
2. Each miss is told: a send by its receipt, a loop by a gap, and a channel by a dead letter.
3. A command without a ``ttl_s`` runs, and so does a short one once nothing holds it up.
"""

from collections import Counter
from random import Random
from typing import NamedTuple

import trio

from dep2p import Dep2pError, Lagged
from dep2p.testing.virtual_time import on_machine
from tests.simulation.scripted import DAY_S, play

SENDER, READER, PROGRAMS = 2, 1, 3
"""Machine 0 is the hub, with the capture and the queue."""
SENDS = ("send", "listen")
LOOPS = {"loop": {}, "group": {"group": "doors"}, "durable": {"durable": "door"}}
HANDLERS = {
    "pool": {"concurrency": 4, "order_by": "topic"},
    "durable-handler": {"durable": "door"},
}
CHANNELS = {"channel": "archive", "job": "jobs"}
WAYS = (*SENDS, *LOOPS, *HANDLERS, *CHANNELS)
FAULTS = ("cut-sender", "cut-reader", "freeze-hub", "freeze-reader", "restart", "suspend", "none")


class Command(NamedTuple):
    way: str
    ttl_s: float | None
    work_s: float
    must_run: bool


def simulate_deadlines(seed):
    """Play a seed in virtual time, and return its breaches and how many commands were missed."""
    rng = Random(f"deadlines {seed}")
    playing = DeadlinePlay(rng)
    plan = {"topology": "leaves", "hubs": 1} if seed % 2 else {}
    uptimes_s = [rng.uniform(0, 90 * DAY_S) for _ in range(4)]
    play(playing.run, machines=3, uptimes_s=uptimes_s, latency_s=rng.choice((0.001, 0.1)), **plan)
    return playing.breaches, playing.missed


class DeadlinePlay:
    def __init__(self, rng):
        self.breaches, self.missed = [], 0
        self._rng = rng
        self._commands, self._accepted_s, self._receipts = [], {}, {}
        self._began_s, self._told = {}, Counter()

    async def _obey(self, message):
        number = int(message.body)
        self._began_s[number] = self._world.true_s()
        await trio.sleep(self._commands[number].work_s)

    async def _loop(self, way, opening):
        async with opening as items:
            async for item in items:
                if isinstance(item, Lagged):
                    self._told[way] += item.count
                else:
                    await self._obey(item)

    async def _jobs(self, client):
        async with client.queues.of().consume("jobs", "doors", max_in_flight=8) as jobs:
            async for job in jobs:
                await self._obey(job)
                try:
                    await job.finish()
                except Dep2pError:  # its daemon has restarted
                    continue

    async def _programs(self):
        with on_machine(PROGRAMS):
            async with self._world.client(READER, None, "door.py") as client, trio.open_nursery() as nursery:
                client.on_notify("send")(self._obey)
                nursery.start_soon(self._loop, "listen", client.listen("listen"))
                for way, options in HANDLERS.items():
                    client.on_message(_topic_of(way), **options)(self._obey)
                for way, options in LOOPS.items():
                    nursery.start_soon(self._loop, way, client.subscribe(_topic_of(way), **options))
                nursery.start_soon(self._jobs, client)
                async with client.queues.of().consumer("archive", "doors", self._obey, concurrency=1):
                    await trio.sleep_forever()

    async def _send(self, client, command):
        number, way, ttl_s = len(self._commands), command.way, command.ttl_s
        self._commands.append(command)
        if way in SENDS:
            self._receipts[number] = await client.send(self._reader, way, b"%d" % number, reliable=True, ttl_s=ttl_s)
        elif way == "job":
            self._receipts[number] = await client.queues.of().send("jobs", b"%d" % number, host=self._hub, ttl_s=ttl_s)
        else:
            sent = await client.publish_reliably(_topic_of(way), b"%d" % number, ttl_s=ttl_s)
            self._receipts[number] = sent.receipts[0]
        self._accepted_s[number] = self._world.true_s()

    async def _burst(self, client):
        for way in WAYS:
            ttl_s, work_s = self._rng.choice((None, 2, 5, 10)), self._rng.choice((0, 0, 0, 15))
            await self._send(client, Command(way, ttl_s, work_s, must_run=ttl_s is None))

    async def _fault(self, stage, client, kind):
        world, seconds = self._world, self._rng.uniform(3, 14)
        await self._burst(client)
        match kind.split("-"):
            case ["cut", who]:
                with world.network.cut([SENDER if who == "sender" else READER]):
                    await self._burst(client)
                    await trio.sleep(seconds)
            case ["freeze", who]:
                with world.frozen(0 if who == "hub" else READER):
                    await self._burst(client)
                    await trio.sleep(seconds)
            case ["restart"]:
                await world.stop_node(READER, kill=self._rng.random() < 0.5)
                await self._burst(client)
                await trio.sleep(seconds)
                await stage.start(READER)
            case ["suspend"]:
                world.suspend(3_600)
        await trio.sleep(self._rng.uniform(0, 20))

    async def run(self, stage):
        self._world, self._hub, self._reader = stage.world, stage.peers[0], stage.peers[READER]
        stage.world.set_clock(READER, self._rng.choice((-3, 3)) * DAY_S)
        async with stage.program(0, "operator") as operator:
            queues = operator.queues.of()
            await queues.create("kept", {"capture": "kept.>"})
            await queues.create("archive", {"capture": "door.channel"})
            await queues.create("jobs")
            for queue in CHANNELS.values():
                await queues.create_channel(queue, "doors")
        await trio.sleep(10)
        stage.start_soon(self._programs)
        await trio.sleep(70)
        async with stage.program(SENDER, "office") as office:
            for way in WAYS:
                await self._send(office, Command(way, 10, 0, must_run=True))
            await trio.sleep(10)
            for kind in self._rng.sample(FAULTS, 4):
                await self._fault(stage, office, kind)
            await trio.sleep(300)
            for way in WAYS:
                await self._send(office, Command(way, 5, 0, must_run=True))
            await trio.sleep(40)
            failed = {number for number, each in self._receipts.items() if await each.until_ended() != "acknowledged"}
        async with stage.program(0, "operator") as operator:
            for way, queue in CHANNELS.items():
                self._told[way] += len(await operator.queues.of().dead_letters(queue, "doors"))
        self._judge(failed)

    def _judge(self, failed):
        untold = Counter()
        for number, command in enumerate(self._commands):
            if number in self._began_s:
                if (age_s := self._began_s[number] - self._accepted_s[number]) > (command.ttl_s or DAY_S):
                    self.breaches.append(f"{number} began after {age_s:.3f} s: {command}")
                continue
            self.missed += 1
            if command.must_run:
                self.breaches.append(f"{number} never ran: {command}")
            elif command.way in LOOPS or (command.way not in HANDLERS and number not in failed):
                untold[command.way] += 1
        self.breaches += [f"{count} misses of {way} were not told" for way, count in (untold - self._told).items()]


def _topic_of(way):
    return f"kept.{way}" if "durable" in way else f"door.{way}"
