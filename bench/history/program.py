"""The workload: the program of each of three nodes. It sends on each key in turn, and notes what it sees."""

import contextlib
import os
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from bench.history.checker import Event, Flow
from dep2p import Dep2pError
from dep2p.base.seams import entropy, time
from dep2p.client import Client, ClientQueues, Notification, create_outbox, publish_in
from dep2p.config.node_record import OUTBOX, QUEUES
from dep2p.protocols.queues.options import QueueOptions

NODES: Final = range(3)
APP_DATABASE: Final = "app.sqlite"
STOP_FILE: Final = "stop"
"""The programs send no more once it exists."""
LEASE_S: Final = QueueOptions().lease_s
_CHANNEL: Final = "readers"
_INTERVAL_S: Final = 2.0
"""Between two messages of a key."""
_WORK_S: Final = 0.1
"""A handler holds each message for so long, so that kills find some in its hands."""
_RETRY_S: Final = 0.5


def reader_of(node: int) -> int:
    """Return the node whose program reads what this node stores."""
    return (node + 1) % len(NODES)


FLOWS: Final = (
    *(Flow(f"reliable-{n}", n, reader_of(n), ("all",), ((n, OUTBOX),)) for n in NODES),
    *(Flow(f"queue-{n}", reader_of(reader_of(n)), reader_of(n), ("a",), ((n, QUEUES),)) for n in NODES),
    *(Flow(f"delayed-{n}", n, reader_of(n), ("a",), ((n, QUEUES),), delay_s=1.0) for n in NODES),
    *(Flow(f"outbox-{n}", n, reader_of(n), ("a",), ((n, APP_DATABASE), (n, QUEUES)), is_relayed=True) for n in NODES),
    Flow("distributed", 1, 2, ("a", "b", "c", "d"), tuple((n, QUEUES) for n in NODES)),
)


def app_database(root: Path, node: int) -> Path:
    """Return the database of a node's program."""
    return root / f"{node}-{APP_DATABASE}"


def _is_reliable(flow: Flow) -> bool:
    return flow.places[0][1] == OUTBOX


def _queues_of(flow: Flow, client: Client, peers: list[str]) -> ClientQueues:
    return client.queues.at(peers[flow.places[0][0]])


async def create_queues(client: Client, peers: list[str], lease_s: float) -> None:
    """Make the queues of all flows, and their channels."""
    for flow in FLOWS:
        if not _is_reliable(flow):
            queues, nodes = _queues_of(flow, client, peers), peers if flow.name == "distributed" else []
            order = "best_effort" if flow.delay_s else "strict"
            options = QueueOptions(order=order, partitions=len(flow.keys), lease_s=lease_s)
            await queues.create(flow.name, options, nodes=nodes)
            await queues.create_channel(flow.name, _CHANNEL, exclusive=not flow.delay_s)


class Program:
    """One run of a node's program. After an error it tries again, as an app would."""

    def __init__(self, client: Client, root: Path, node: int, peers: list[str], note: Callable[[Event], None]) -> None:
        self._client = client
        self._root = root
        self._node = node
        self._peers = peers
        self._note = note
        self._database = app_database(root, node)

    async def run(self) -> None:
        """Work until cancelled."""
        with contextlib.closing(sqlite3.connect(self._database)) as database, database:
            create_outbox(database)
        async with trio.open_nursery() as nursery:
            for flow in FLOWS:
                if flow.reader == self._node:
                    nursery.start_soon(self._keep, flow, self._listen if _is_reliable(flow) else self._consume)
                if flow.sender == self._node and flow.is_relayed:
                    nursery.start_soon(self._keep, flow, self._relay)
                for key in flow.keys if flow.sender == self._node else ():
                    nursery.start_soon(self._keep, flow, partial(self._send_all, key=key))
            self._saw("started", "", "", b"")

    def _saw(self, what: str, flow: str, key: str, body: bytes) -> None:
        self._note(Event(time.monotonic(), what, flow, key, body))

    async def _keep(self, flow: Flow, work: Callable[[Flow], Awaitable[None]]) -> None:
        while True:
            try:
                await work(flow)
            except* (Dep2pError, sqlite3.OperationalError) as errors:
                self._saw("error", flow.name, "", repr(errors.exceptions[0]).encode())
            await trio.sleep(_RETRY_S)

    async def _send_all(self, flow: Flow, key: str) -> None:
        while not (self._root / STOP_FILE).exists():
            body = entropy.token_hex(16).encode()
            self._saw("tried", flow.name, key, body)
            if _is_reliable(flow):
                await self._client.send(self._peers[flow.reader], flow.name, body, reliable=True)
            elif flow.is_relayed:
                with contextlib.closing(sqlite3.connect(self._database)) as database, database:
                    publish_in(database, flow.name, body, key=key)
            else:
                queues = _queues_of(flow, self._client, self._peers)
                await queues.publish(flow.name, body, key=key, delay_s=flow.delay_s)
            self._saw("accepted", flow.name, key, body)
            await trio.sleep(_INTERVAL_S)
        await trio.sleep_forever()

    async def _relay(self, flow: Flow) -> None:
        async with _queues_of(flow, self._client, self._peers).relay(self._database, poll_s=0.5):
            await trio.sleep_forever()

    async def _listen(self, flow: Flow) -> None:
        async with self._client.listen(flow.name) as notifications:
            async for notification in notifications:
                if isinstance(notification, Notification):
                    await trio.sleep(_WORK_S)
                    self._saw("handled", flow.name, flow.keys[0], notification.body)

    async def _consume(self, flow: Flow) -> None:
        queues = _queues_of(flow, self._client, self._peers)
        async with queues.consume(flow.name, _CHANNEL, exclusive=not flow.delay_s, max_in_flight=4) as messages:
            async for message in messages:
                await trio.sleep(_WORK_S)
                self._saw("handled", flow.name, message.key, message.body)
                with contextlib.suppress(Dep2pError):  # the broker delivers it again
                    await message.finish()


async def _main(root: Path, node: int, peers: list[str]) -> None:
    def note(event: Event) -> None:
        os.write(sys.stdout.fileno(), msgspec.json.encode(event) + b"\n")

    async with Client.open(data_dir=root / str(node)) as client:
        await Program(client, root, node, peers, note).run()


if __name__ == "__main__":
    trio.run(_main, Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
