"""One program of `python -m bench apps`, driven by JSON lines."""

import asyncio
import cProfile
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from typing import Final

import anyio.to_thread

from bench.apps.programs import PROGRAMS, BlockingCalls, Calls, Order, Program

_BODY_BYTES: Final = 100
_ORDER: Final = Order(48_213, "Northwind Traders", ["kettle", "toaster", "teapot"], 129.5)


class AppCommands:
    """The commands of a program. Times are those of `time.monotonic`, which all processes of a machine share."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._calls: Calls | BlockingCalls | None = None
        self._spread = 0

    async def hello(self) -> None:
        """Say that the program has started."""

    async def serve(self, place: str) -> dict[str, str]:
        """Begin to serve."""
        return {"text": await self._program.serve(place)}

    async def connect(self, place: str, server: str, broker: str) -> None:
        """Prepare the calls."""
        self._calls = await self._program.connect(place, server, broker)

    async def repeat(self, call: str, tasks: int, seconds: float, size_bytes: int = _BODY_BYTES) -> dict[str, float]:
        """Make one of the `Calls` again and again, in so many tasks or threads."""
        assert self._calls is not None
        make, body = getattr(self._calls, call), _ORDER if call.endswith("_typed") else os.urandom(size_bytes)
        count, began_s = 0, time.monotonic()

        async def one_after_another() -> None:
            nonlocal count
            while time.monotonic() < began_s + seconds or not count:
                await make(body)
                count += 1

        def in_one_thread(_number: int) -> int:
            made = 0
            while time.monotonic() < began_s + seconds or not made:
                make(body)
                made += 1
            return made

        if isinstance(self._calls, BlockingCalls):
            with ThreadPoolExecutor(tasks) as threads:
                count = sum(threads.map(in_one_thread, range(tasks)))
            self._calls.flush()
        else:
            await asyncio.gather(*[one_after_another() for _ in range(tasks)])
            if call.startswith("publish"):
                await self._calls.flush()
        return {"count": count, "began_s": began_s, "ended_s": time.monotonic()}

    async def hear_pattern(self) -> None:
        """Count the messages of `spread`."""
        await self._program.hear("sensors.*.temp")

    async def greet_pattern(self) -> None:
        """Publish one message, as soon as the subscription of `hear_pattern` has reached this program's daemon."""
        from dep2p.errors import NoPeersSubscribedError

        while True:
            with suppress(NoPeersSubscribedError):
                await self.spread(subjects=1, count=1)
                return
            await asyncio.sleep(0.05)

    async def spread(self, subjects: int, count: int) -> dict[str, float]:
        """Publish on so many topics in turn, from where the last call ended."""
        assert isinstance(self._calls, Calls)
        publish, body, began_s = self._calls.publish_on, os.urandom(_BODY_BYTES), time.monotonic()
        for number in range(self._spread, self._spread + count):
            await publish(f"sensors.{number % subjects}.temp", body)
        await self._calls.flush()
        self._spread += count
        return {"began_s": began_s}

    async def reach(self, count: int) -> dict[str, float]:
        """Wait until so many further messages have been handled."""
        while self._program.arrived < count:  # noqa: ASYNC110  # an event would cost each message
            await asyncio.sleep(0.002)
        self._program.arrived -= count
        return {"ended_s": time.monotonic()}


async def serve_commands(commands: object) -> None:
    """Call the method that each line of the input names, and print its result."""
    profile = cProfile.Profile() if sys.argv[2:3] == ["--profile"] else None
    if profile is not None:
        profile.enable()
    while line := await anyio.to_thread.run_sync(sys.stdin.readline):
        call = json.loads(line)
        print(json.dumps(await getattr(commands, call["command"])(**call["arguments"]) or {}), flush=True)
    if profile is not None:
        profile.dump_stats(sys.argv[3])
    os._exit(0)  # a goodbye to the other processes would only take time


if __name__ == "__main__":
    asyncio.run(serve_commands(AppCommands(PROGRAMS[sys.argv[1]](AsyncExitStack()))))
