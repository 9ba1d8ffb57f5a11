"""The devices of `python -m bench hub`, as leaves or as clients of JetStream, driven by JSON lines."""

import asyncio
import gc
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from statistics import median

import anyio
import trio

from bench.apps.programs import TIMEOUT_S
from bench.apps.worker import serve_commands
from bench.hub.readings import SENSORS, reading
from dep2p import Node, Realm

_Publish = Callable[[str, bytes], Awaitable[object]]


class ReadingDevices:
    """Devices with a connection each. They are leaves in a nursery, or else clients of JetStream."""

    def __init__(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery
        self._devices: list[_Publish] = []
        self._rng = Random(1)

    async def hello(self) -> None:
        """Say that the program has started."""

    async def connect(self, place: str, count: int) -> None:
        """Connect the devices, by an invite or a URL."""
        for number in range(count):
            if self._nursery is None:
                import nats

                self._devices.append(partial((await nats.connect(place)).jetstream().publish, timeout=TIMEOUT_S))
            else:
                await self._nursery.start(self._run_leaf, place, number)
        gc.freeze()

    async def _run_leaf(self, invite: str, number: int, *, task_status: trio.TaskStatus[None]) -> None:
        parsed = Realm.from_invite(invite)
        async with Node.open(listen=[], port_mapping="off", outbox="memory") as node:
            await node.join_realm(parsed.realm.with_bootstrap(parsed.addrs).with_member_name(f"d{number}"))

            async def publish(topic: str, body: bytes) -> None:
                await (await node.publish_reliably(topic, body)).wait()

            self._devices.append(publish)
            task_status.started()
            await trio.sleep_forever()

    async def send(self, per_s: float, seconds: float) -> dict[str, float]:
        """Have each device send periodically with a random phase, and wait for each acknowledgement."""
        began_s, period_s, rng = anyio.current_time(), len(self._devices) / per_s, self._rng
        waits_s: list[float] = []

        async def send_all(number: int, publish: _Publish) -> None:
            due_s = began_s + rng.random() * period_s
            while max(due_s, anyio.current_time()) < began_s + seconds or not waits_s:
                await anyio.sleep_until(due_s)
                sent_s = anyio.current_time()
                await publish(f"sensors.d{number}.{rng.choice(SENSORS)}", reading(rng, time.time()))
                waits_s.append(anyio.current_time() - sent_s)
                due_s += period_s

        async with anyio.create_task_group() as group:
            for number, publish in enumerate(self._devices):
                group.start_soon(send_all, number, publish)
        return {"count": len(waits_s), "seconds": anyio.current_time() - began_s, "p50_ms": median(waits_s) * 1e3}


async def _serve_leaves() -> None:
    async with trio.open_nursery() as nursery:
        await serve_commands(ReadingDevices(nursery))


if __name__ == "__main__":
    if sys.argv[1] == "nats":
        asyncio.run(serve_commands(ReadingDevices(None)))
    else:
        gc.set_threshold(100_000)  # a collection would pause all devices at once
        logging.disable(logging.WARNING)
        trio.run(_serve_leaves)
