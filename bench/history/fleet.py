"""A fleet under faults: two members capture, five publish reliably, and three carry durable subscribers.

Nodes are killed and partitioned, and subscribers are killed and come back on any of their machines. In the end each
subscriber must have every accepted publish, in each author's order. It may get a message again only after it or its
daemon was killed.
"""

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, Protocol

import trio

from bench.harness.processes import WorkerError
from dep2p import Dep2pError, HistoryGap, Identity, Realm, TopicMessage
from dep2p.base.seams import time
from dep2p.client import Client
from dep2p.gossipsub.patterns import matches

FLEET_NODES: Final = 10
_CAPTURING: Final = (0, 1)
_PUBLISHING: Final = range(2, 7)
_READING: Final = range(7, 10)
_DURABLES: Final = {"archive": "fleet.>", "billing": "fleet.>", "alarms": "fleet.*.0"}
_PATIENCE_S: Final = 120.0
_POLL_S: Final = 0.5

Message = tuple[int, int]
"""An author's node, and its number of the message."""


class FleetDriver(Protocol):
    """Runs the nodes, whose data directories are ``root/0`` and so on."""

    root: Path

    async def start_node(self, node: int) -> str: ...
    async def stop_node(self, node: int, *, kill: bool) -> None: ...
    def client(self, node: int) -> AbstractAsyncContextManager[Client]: ...
    def partition(self, *groups: Sequence[int]) -> None: ...
    def heal(self) -> None: ...


def _topic(message: Message) -> str:
    return f"fleet.{message[0]}.{message[1] % 3}"


async def keep_running(program: Callable[[], Awaitable[None]], until_s: float, counts: Counter[str]) -> None:
    """Start a program again whenever it ends, as a service manager does."""
    while time.monotonic() < until_s:
        try:
            await program()
        except* (Dep2pError, OSError):
            counts["program_errors"] += 1
        await trio.sleep(_POLL_S)


async def start_with_key(driver: FleetDriver, node: int, rng: Random) -> None:
    """Start a node. A new one gets a key that follows from the seed. Raises WorkerError."""
    if not (directory := driver.root / str(node)).exists():
        directory.mkdir(mode=0o700)
        Identity(rng.randbytes(32)).save(directory / "node.key")
    if refusal := await driver.start_node(node):
        raise WorkerError(f"node {node} does not start: {refusal}")


def message_in(body: bytes) -> Message:
    """Return the message that a body names."""
    node, number = map(int, body.split())
    return node, number


class FaultRun:
    """What the scenarios with durable subscribers share."""

    def __init__(self, seed: int, interval_s: float) -> None:
        """``interval_s``: the mean pause between two publishes of an author."""
        self.counts: Counter[str] = Counter()
        self.violations: list[str] = []
        self._rng = Random(seed)
        self._interval_s = interval_s
        self._tried: Counter[int] = Counter()
        self._until_s = 0.0

    @contextlib.asynccontextmanager
    async def _subscribed(
        self, names: Iterable[str], subscribe: Callable[[str], Awaitable[None]]
    ) -> AsyncGenerator[None, None]:
        """Keep a subscriber running for each name."""
        async with trio.open_nursery() as programs:
            for name in names:
                programs.start_soon(keep_running, partial(subscribe, name), float("inf"), self.counts)
            yield
            programs.cancel_scope.cancel()

    async def _read_durably(self, client: Client, topic: str, name: str, handle: Callable[[Message], None]) -> None:
        """Read under a durable name. Count its gaps, and note the repeats that no fault explains."""
        in_this_life = set[Message]()
        async with client.subscribe(topic, durable=name) as items:
            async for item in items:
                if isinstance(item, HistoryGap):
                    self.counts[f"gaps_{name}"] += 1
                elif not isinstance(item, TopicMessage):  # its daemon is away, or back
                    in_this_life.clear()
                else:
                    if (message := message_in(item.body)) in in_this_life:
                        self.violations.append(f"{name} got {message} twice without a fault of its own")
                    in_this_life.add(message)
                    handle(message)


class Fleet(FaultRun):
    """One run."""

    def __init__(self, driver: FleetDriver, seed: int, *, interval_s: float = 0.5) -> None:
        super().__init__(seed, interval_s)
        self._driver = driver
        self._accepted: set[Message] = set()
        self._handled: dict[str, dict[Message, None]] = {name: {} for name in _DURABLES}
        self._subscribers: dict[str, trio.CancelScope] = {}

    async def run(self, seconds: float) -> None:
        """Cause faults for so long, and check the outcome. Raises WorkerError if a node does not start."""
        await self._set_up()
        self._until_s = time.monotonic() + seconds
        async with self._subscribed(_DURABLES, self._subscribe):
            async with trio.open_nursery() as faults:
                for node in _PUBLISHING:
                    faults.start_soon(keep_running, partial(self._publish, node), self._until_s, self.counts)
                for fault in (self._kill_nodes, self._partition, self._kill_subscriber):
                    faults.start_soon(self._again, fault)
            with trio.move_on_after(_PATIENCE_S):
                while any(map(self._missing, _DURABLES)):  # noqa: ASYNC110 - other processes change it
                    await trio.sleep(_POLL_S)
        self._check()

    async def _set_up(self) -> None:
        driver, realm = self._driver, Realm.generate("fleet")
        for node in range(FLEET_NODES):
            await start_with_key(self._driver, node, self._rng)
        async with contextlib.AsyncExitStack() as stack:
            first, *others = clients = [await stack.enter_async_context(driver.client(n)) for n in range(FLEET_NODES)]
            await first.join_realm(realm)
            for client in others:
                await client.join_realm(realm, addrs=await first.listen_addrs())
            for node in _CAPTURING:
                await clients[node].queues.of("fleet").create("history", {"capture": "fleet.>"})
            with trio.fail_after(_PATIENCE_S):
                for client in clients:
                    while sum(each.state == "up" for each in await client.members()) < len(others):  # noqa: ASYNC110
                        await trio.sleep(_POLL_S)
        await trio.sleep(10)  # until every member has saved what it knows of the others

    # Programs

    async def _publish(self, node: int) -> None:
        async with self._driver.client(node) as client:
            while time.monotonic() < self._until_s:
                self._tried[node] += 1
                message = (node, self._tried[node])
                await client.publish_reliably(_topic(message), b"%d %d" % message, ttl_s=3_600)
                self._accepted.add(message)
                await trio.sleep(self._interval_s)

    async def _subscribe(self, name: str) -> None:
        def handle(message: Message) -> None:
            self.counts["repeats"] += message in self._handled[name]
            self._handled[name][message] = None

        with trio.CancelScope() as self._subscribers[name]:
            async with self._driver.client(self._rng.choice(_READING)) as client:
                await self._read_durably(client, _DURABLES[name], name, handle)

    # Faults

    async def _again(self, fault: Callable[[], Awaitable[None]]) -> None:
        while True:
            await trio.sleep(self._rng.uniform(2, 15))
            if time.monotonic() >= self._until_s:
                return
            await fault()

    async def _kill_nodes(self) -> None:
        rng = self._rng
        choices = [[rng.choice(each)] for each in (_CAPTURING, _CAPTURING, _PUBLISHING, _PUBLISHING, _READING)]
        nodes = rng.choice([*choices, list(_CAPTURING)])
        for node in nodes:
            await self._driver.stop_node(node, kill=True)
            role = "capturing" if node in _CAPTURING else "publisher" if node in _PUBLISHING else "reader"
            self.counts[f"kills_{role}"] += 1
        for node in nodes:
            await trio.sleep(rng.uniform(0, 8))
            await start_with_key(self._driver, node, self._rng)

    async def _partition(self) -> None:
        nodes = self._rng.sample(range(FLEET_NODES), FLEET_NODES)
        count = self._rng.randint(1, FLEET_NODES // 2)
        self._driver.partition(nodes[:count], nodes[count:])
        self.counts["partitions"] += 1
        await trio.sleep(max(0.0, min(self._rng.uniform(3, 50), self._until_s - time.monotonic())))
        self._driver.heal()

    async def _kill_subscriber(self) -> None:
        self._subscribers[self._rng.choice(sorted(self._subscribers))].cancel()
        self.counts["kills_subscriber"] += 1
        await trio.sleep(10)

    # The verdict

    def _missing(self, name: str) -> list[Message]:
        lacking = self._accepted - self._handled[name].keys()
        return sorted(each for each in lacking if matches(_DURABLES[name], _topic(each)))

    def _check(self) -> None:
        self.counts["accepted"] = len(self._accepted)
        for name, handled in self._handled.items():
            self.counts["handled"] += len(handled)
            if missing := self._missing(name):
                self.violations.append(f"{name} lacks {len(missing)} messages: {missing[:8]}")
            last: Counter[int] = Counter()
            for node, number in filter(self._accepted.__contains__, handled):
                if number < last[node]:
                    self.violations.append(f"{name} got {node}:{number} behind {node}:{last[node]}")
                last[node] = number
