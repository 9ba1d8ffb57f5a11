"""The gateway of `python -m bench gateway`, on dep2p or on NATS: an asyncio program that is driven by JSON lines."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Final, Protocol

from bench.apps.worker import serve_commands

_OPENED_AT_ONCE: Final = 100
_CHURN_PAUSE_S: Final = 0.05
_POLL_S: Final = 0.1
_FLUSH_TIMEOUT_S: Final = 60


class Bus(Protocol):
    """What a gateway needs from its messaging system."""

    async def connect(self, place: str) -> None: ...

    def bodies(self, topic: str, on_open: Callable[[], None]) -> AsyncIterator[bytes]:
        """Subscribe, call ``on_open`` once the server knows that, and yield each message until cancelled."""
        ...

    async def publish(self, topic: str, body: bytes) -> None: ...

    async def until_resumed(self, count: int) -> None:
        """Wait until a restarted server has so many subscriptions again."""


class DaemonBus:
    """`Client` and a daemon; the place is the daemon's data directory."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._resumed = 0

    async def connect(self, place: str) -> None:
        from dep2p.client import Client

        logging.disable(logging.WARNING)
        self._client = await self._stack.enter_async_context(Client.open(data_dir=place))
        await self._client.status()

    async def bodies(self, topic: str, on_open: Callable[[], None]) -> AsyncIterator[bytes]:
        from dep2p.client import FeedResumed, Lagged

        async with self._client.subscribe(topic) as messages:
            on_open()
            async for message in messages:
                if isinstance(message, FeedResumed):
                    self._resumed += 1
                elif not isinstance(message, Lagged):
                    yield message.body

    async def publish(self, topic: str, body: bytes) -> None:
        await self._client.publish(topic, body)

    async def until_resumed(self, count: int) -> None:
        await _until(lambda: self._resumed >= count)


class NatsBus:
    """nats-py; the place is the server's URL."""

    async def connect(self, place: str) -> None:
        import nats

        logging.disable(logging.ERROR)
        self._client = await nats.connect(place)  # pyright: ignore[reportUnknownMemberType]

    async def bodies(self, topic: str, on_open: Callable[[], None]) -> AsyncIterator[bytes]:
        subscription = await self._client.subscribe(topic)  # pyright: ignore[reportUnknownMemberType]
        try:
            await self._client.flush(_FLUSH_TIMEOUT_S)
            on_open()
            async for message in subscription.messages:
                yield message.data
        finally:
            await subscription.unsubscribe()

    async def publish(self, topic: str, body: bytes) -> None:
        await self._client.publish(topic, body)

    async def until_resumed(self, count: int) -> None:
        await _until(lambda: bool(self._client.stats["reconnects"]) and self._client.is_connected)
        await self._client.flush(_FLUSH_TIMEOUT_S)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  # an event would cost each message
        await asyncio.sleep(_POLL_S)


class GatewayCommands:
    """Each browser is a task with a subscription of its own."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._topic = ""
        self._browsers: dict[int, asyncio.Task[None]] = {}
        self._arrived = 0

    async def hello(self) -> None:
        """Say that the program has started."""

    async def connect(self, place: str, topic: str) -> None:
        """Connect to the server. In ``topic``, ``{}`` stands for a browser's number."""
        self._topic = topic
        await self._bus.connect(place)

    async def open(self, count: int) -> None:
        """Let so many browsers come."""
        for first in range(0, count, _OPENED_AT_ONCE):
            await asyncio.gather(*map(self._come, range(first, min(count, first + _OPENED_AT_ONCE))))

    async def deliver(self, count: int) -> None:
        """Send so many messages to each browser, and wait until they have arrived."""
        self._arrived = 0
        for _ in range(count):
            for topic in dict.fromkeys(map(self._topic.format, self._browsers)):
                await self._bus.publish(topic, b"news")
        await _until(lambda: self._arrived >= count * len(self._browsers))

    async def churn(self, count: int) -> None:
        """Replace so many browsers, one at a time."""
        for number in list(self._browsers)[:count]:
            successor = next(reversed(self._browsers)) + 1
            leaving = self._browsers.pop(number)
            leaving.cancel()
            await asyncio.wait([leaving])
            await self._come(successor)
            await asyncio.sleep(_CHURN_PAUSE_S)

    async def resume(self) -> None:
        """After a restart of the server, wait until each browser has got a message again."""
        await self._bus.until_resumed(len(self._browsers))
        await self.deliver(1)

    async def _come(self, number: int) -> None:
        opened = asyncio.Event()
        browser = self._browsers[number] = asyncio.create_task(self._browse(self._topic.format(number), opened))
        browser.add_done_callback(lambda _: opened.set())
        await opened.wait()
        if browser.done():
            browser.result()

    async def _browse(self, topic: str, opened: asyncio.Event) -> None:
        async for _ in self._bus.bodies(topic, opened.set):
            self._arrived += 1


if __name__ == "__main__":
    asyncio.run(serve_commands(GatewayCommands(NatsBus() if sys.argv[1] == "nats" else DaemonBus())))
