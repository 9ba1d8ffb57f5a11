"""log/answer: a question and its answer through a quiet capture, beside JetStream.

Each of two programs, on two members, has a durable handler and publishes reliably. The time runs from the question's
call to the answer's handler. This module is also those programs.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from bench.apps.servers import started_nats
from bench.apps.worker import serve_commands
from bench.harness.compare import Run, ours_and_theirs
from bench.harness.processes import Crew, Worker
from bench.harness.report import Result, Sample
from bench.log.stage import create_capture
from bench.log.worker import BODY_BYTES, PATTERN
from bench.mqtt.brokers import daemons
from dep2p.client import Client

_QUESTION: Final = "sensors.question"
_ANSWER: Final = "sensors.answer"
_QUIET_S: Final = 0.25
"""The pause before each question."""
_QUESTIONS_PER_S: Final = 12
"""The questions of a round for each second of the effort."""


async def answer(run: Run) -> list[Result]:
    """Measure the round trip. Raises WorkerError."""
    async with AsyncExitStack() as stack, run.crew() as crew:
        site, hub = await daemons(stack, 2)
        await create_capture(hub.data_dir, site.data_dir)
        askers = [await _asker(crew, "daemon", site.data_dir, hub.data_dir)]
        if run.has_peers:
            url, _ = started_nats(stack)
            askers.append(await _asker(crew, "nats", url, url))
        count = max(1, round(run.effort.seconds * _QUESTIONS_PER_S))
        ours, theirs = await ours_and_theirs(run, [partial(_measure, each, count) for each in askers])
    return [Result("log/answer", "ms", "JetStream", ours, theirs)]


async def _asker(crew: Crew, way: str, asker_at: str, answerer_at: str) -> Worker:
    answerer, asker = [await crew.start(way, role, __name__) for role in ("server", "client")]
    await answerer.call("serve", place=answerer_at)
    await asker.call("connect", place=asker_at)
    return asker


async def _measure(asker: Worker, count: int) -> Sample:
    return Sample((await asker.call("ask", count=count))["p50_ms"])


class Speaker:
    """The program that asks, or the one that answers."""

    def __init__(self, *, is_nats: bool) -> None:
        self._is_nats = is_nats
        self._stack = AsyncExitStack()
        self._answered = asyncio.Event()
        self._publish: Callable[[str, bytes], Awaitable[object]]

    async def hello(self) -> None:
        """Say that the program has started."""

    async def serve(self, place: str) -> None:
        """Answer each question."""

        async def reply(_message: object) -> None:
            await self._publish(_ANSWER, bytes(BODY_BYTES))

        await self._handle(place, _QUESTION, reply)

    async def connect(self, place: str) -> None:
        """Prepare to ask."""

        async def note(_message: object) -> None:
            self._answered.set()

        await self._handle(place, _ANSWER, note)

    async def _handle(self, place: str, topic: str, handler: Callable[[object], Awaitable[None]]) -> None:
        durable = topic.replace(".", "-")
        if self._is_nats:
            import nats

            stream = (await nats.connect(place)).jetstream()
            await stream.add_stream(name="readings", subjects=[PATTERN])
            await stream.subscribe(topic, durable=durable, cb=handler)
            self._publish = stream.publish
            return
        client = await self._stack.enter_async_context(Client.open(data_dir=place))
        client.on_message(topic, durable=durable)(handler)
        await client.handlers_ready()
        self._publish = client.publish_reliably

    async def ask(self, count: int) -> dict[str, float]:
        """Ask so many questions, and return the median time until the answer."""
        times_s: list[float] = []
        for _ in range(count):
            await asyncio.sleep(_QUIET_S)
            self._answered.clear()
            began_s = time.monotonic()
            await self._publish(_QUESTION, bytes(BODY_BYTES))
            await self._answered.wait()
            times_s.append(time.monotonic() - began_s)
        return {"p50_ms": statistics.median(times_s) * 1e3}


if __name__ == "__main__":
    asyncio.run(serve_commands(Speaker(is_nats=sys.argv[1] == "nats")))
