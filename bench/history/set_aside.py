"""`python -m bench.history.set_aside COUNT…`: what a durable name's set-aside messages cost, in CPU time.

One node captures, publishes and reads. A typed handler sets each COUNT of bad bodies aside. The capture keeps only a
thousand other messages, so retention works with each commit.
"""

import logging
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager

import trio

from dep2p import Node, Realm
from dep2p.testing import MemoryNetwork

_BATCH = 500
_GOOD = 20_000
_COMMITS = 1_000


class _Handler:
    """Counts the good messages."""

    def __init__(self) -> None:
        self.count = 0
        self._changed = trio.Event()

    async def handle(self, _value: int) -> None:
        self.count += 1
        self._changed.set()

    async def until(self, count: int) -> None:
        while self.count < count:
            self._changed = trio.Event()
            await self._changed.wait()


async def _publish(node: Node, handler: _Handler, body: bytes, count: int) -> None:
    """Publish in batches, each with a good message at its end, for which it waits."""
    for _ in range(count // _BATCH):
        goal = handler.count + 1 + (_BATCH if body.isdigit() else 0)
        for _ in range(_BATCH):
            await node.publish("sensors.a", body)
        await node.publish("sensors.a", b"1")
        await handler.until(goal)


async def _costs(count: int, folder: str) -> dict[str, float]:
    found, handler, realm, network = dict[str, float](), _Handler(), Realm.generate("fleet"), MemoryNetwork()

    @contextmanager
    def timed(name: str, per: float) -> Generator[None]:
        began_s = time.process_time()
        yield
        found[name] = (time.process_time() - began_s) / per

    host = network.host()
    async with Node.open(realm, host=host, identity=host.identity, data_dir=folder) as node:
        await node.queues.of().create("readings", {"capture": "sensors.>", "retention_items": 1_000})
        subscribe = node.on_message("sensors.>", durable="database")
        subscribe(handler.handle)
        await trio.sleep(1)
        await _publish(node, handler, b'"n/a"', count)
        await trio.sleep(5)
        assert (await node.queues.of().durables("readings"))[0].set_aside == count
        with timed("good message, µs", _GOOD / 1e6):
            await _publish(node, handler, b"1", _GOOD)
        with timed("commit, µs", _COMMITS / 1e6):
            for _ in range(_COMMITS):
                await (await node.publish_reliably("sensors.a", b"1")).wait()
        await trio.sleep(1)
        with timed("start, ms", 1e-3):
            successor = _Handler()
            node.on_message("sensors.>", durable="database")(successor.handle)
            await node.publish("sensors.a", b"1")
            await successor.until(1)
    return found


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    for argument in sys.argv[1:]:
        with tempfile.TemporaryDirectory(prefix="dep2p-") as directory:
            costs = trio.run(_costs, int(argument), directory)
        print(f"{int(argument):>9,} set aside:", "; ".join(f"{name} {value:,.0f}" for name, value in costs.items()))
