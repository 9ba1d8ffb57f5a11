"""One program of `python -m bench log`, on a daemon or on JetStream, driven by JSON lines."""

import asyncio
import statistics
import struct
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

from bench.apps.programs import TIMEOUT_S
from bench.apps.worker import serve_commands
from dep2p.client import Client, TopicMessage

PATTERN: Final = "sensors.>"
BODY_BYTES: Final = 100
_SENT_S: Final = struct.Struct("d")
"""The beginning of a timed body: when its call began, on the clock that all processes of a machine share."""


class LogProgram:
    """A reader or the publisher."""

    def __init__(self, *, is_nats: bool) -> None:
        self._is_nats = is_nats
        self._stack = AsyncExitStack()
        self._arrived = self._next = self._misplaced = 0
        self._delays_s: list[float] | None = None
        self._calls: dict[str, Callable[[str, bytes], Awaitable[object]]] = {}

    async def hello(self) -> None:
        """Say that the program has started."""

    async def _jetstream(self, place: str) -> Any:
        import nats

        return (await nats.connect(place)).jetstream()

    async def _count(self, message: Any) -> None:
        self._arrived += 1
        if self._delays_s is not None:
            (sent_s,) = _SENT_S.unpack_from(message.data if self._is_nats else message.body)
            self._delays_s.append(time.monotonic() - sent_s)

    async def note_delays(self) -> None:
        """Note the delay of each message, until `median_delay`. The publisher must time its messages."""
        self._delays_s = []

    async def median_delay(self) -> dict[str, float]:
        """Return the median time from a publisher's call to this reader's handler."""
        delays_s, self._delays_s = self._delays_s, None
        return {"p50_ms": statistics.median(delays_s or ()) * 1e3}

    async def _check(self, message: TopicMessage) -> None:
        self._arrived += 1
        self._misplaced += int(message.body) != self._next
        self._next = int(message.body) + 1

    async def serve(self, place: str, is_numbered: bool = False, durable: str = "database") -> None:
        """Read the history under a durable name."""
        if self._is_nats:
            stream = await self._jetstream(place)
            await stream.add_stream(name="readings", subjects=[PATTERN])
            await stream.subscribe(PATTERN, durable="database", cb=self._count)
            return
        client = await self._stack.enter_async_context(Client.open(data_dir=place))
        client.on_message(PATTERN, durable=durable, since_s=86_400)(self._check if is_numbered else self._count)
        await client.handlers_ready()

    async def subscribe(self, place: str, name: str) -> None:
        """Read new messages without a capture. ``name`` is that of JetStream's consumer."""
        if self._is_nats:
            stream = await self._jetstream(place)
            await stream.add_stream(name="readings", subjects=[PATTERN])
            await stream.subscribe(PATTERN, durable=name, cb=self._count, deliver_policy="new")
            return
        client = await self._stack.enter_async_context(Client.open(data_dir=place))
        client.on_message(PATTERN)(self._count)
        await client.handlers_ready()

    async def connect(self, place: str) -> None:
        """Prepare the calls."""
        if self._is_nats:
            stream = await self._jetstream(place)
            self._calls = dict.fromkeys(("accepted", "captured"), partial(stream.publish, timeout=TIMEOUT_S))
            return
        client = await self._stack.enter_async_context(Client.open(data_dir=place))

        async def captured(topic: str, body: bytes) -> None:
            await (await client.publish_reliably(topic, body)).wait()

        self._calls = {"accepted": client.publish_reliably, "captured": captured}

    async def repeat(self, call: str, tasks: int, seconds: float, is_timed: bool = False) -> dict[str, float]:
        """Publish again and again, in so many tasks with a topic each."""
        publish, body, count, began_s = self._calls[call], bytes(range(BODY_BYTES)), 0, time.monotonic()

        async def one_after_another(topic: str) -> None:
            nonlocal count
            while time.monotonic() < began_s + seconds or not count:
                await publish(topic, _SENT_S.pack(time.monotonic()) + body[_SENT_S.size :] if is_timed else body)
                count += 1

        await asyncio.gather(*[one_after_another(f"sensors.{each}.temp") for each in range(tasks)])
        return {"count": count, "began_s": began_s}

    async def sweep(self, topics: int, tasks: int, seconds: float) -> dict[str, float]:
        """Publish to so many topics in turn, at least once to each. Each task waits for its receipt."""
        publish, body, count, began_s = self._calls["captured"], bytes(range(BODY_BYTES)), 0, time.monotonic()

        async def one_after_another() -> None:
            nonlocal count
            while count < topics or time.monotonic() < began_s + seconds:
                count += 1
                await publish(f"sensors.{count % topics}.temp", body)

        await asyncio.gather(*[one_after_another() for _ in range(tasks)])
        return {"count": count, "began_s": began_s}

    async def reach(self, count: int, poll_s: float = 0.002) -> dict[str, float]:
        """Wait until so many further messages have been handled, or none comes any more."""
        before, quiet_s = -1, 0.0
        while self._arrived < count and (self._arrived > before or time.monotonic() < quiet_s):
            if self._arrived > before:
                before, quiet_s = self._arrived, time.monotonic() + 2 * TIMEOUT_S
            await asyncio.sleep(poll_s)
        missing, self._arrived = max(0, count - self._arrived), max(0, self._arrived - count)
        return {"ended_s": time.monotonic(), "missing": missing, "misplaced": self._misplaced}


if __name__ == "__main__":
    asyncio.run(serve_commands(LogProgram(is_nats=sys.argv[1] == "nats")))
