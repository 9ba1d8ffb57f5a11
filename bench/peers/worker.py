"""A process of another library, with the commands of :mod:`bench.messaging.worker`. It runs on asyncio, and loads
neither trio nor a node, so that its memory is the library's."""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

from bench.peers.go_daemon import GoGossipSub, GoStreams
from bench.peers.libraries import Grpc, Iroh, Library, Nats, Zenoh, ZeroMq

LIBRARIES: dict[str, type[Library]] = {
    "zenoh": Zenoh,
    "nats": Nats,
    "zmq": ZeroMq,
    "grpc": Grpc,
    "iroh": Iroh,
    "p2pd": GoStreams,
    "p2pd-gossipsub": GoGossipSub,
}
"""By the name of the module or program."""


class PeerCommands:
    """Each method's keyword arguments come off the wire, and its numbers go back."""

    _library: Library

    def __init__(self, name: str) -> None:
        self._name = name
        self._bytes = 0
        self._last_at_s = 0.0

    def _arrived(self, size_bytes: int) -> None:
        self._bytes += size_bytes
        self._last_at_s = time.monotonic()

    async def hello(self) -> None:
        """The process is ready."""

    async def serve(self, keys: str, address: str) -> None:
        """Answer requests and count messages."""
        self._library = LIBRARIES[self._name](self._name, Path(keys), address)
        await self._library.serve(self._arrived)

    async def connect(self, keys: str, address: str) -> None:
        """Connect and ask once, so that everything is open."""
        self._library = LIBRARIES[self._name](self._name, Path(keys), address)
        await self._library.connect()
        await self._library.ask(b"first")

    async def reset(self) -> None:
        """Count arrivals from zero."""
        self._bytes = 0

    async def reach(self, size_bytes: int) -> dict[str, float]:
        """Wait until so many bytes have arrived."""
        while self._bytes < size_bytes:  # noqa: ASYNC110  (a thread of the library may count them)
            await asyncio.sleep(0.01)
        return {"bytes": self._bytes, "last_at_s": self._last_at_s}

    async def request(self, seconds: float, in_flight: int, size_bytes: int) -> dict[str, float]:
        """Ask for some seconds, with so many requests open."""
        data, began_s = os.urandom(size_bytes), time.monotonic()
        ask = self._library.ask_alone if in_flight == 1 else self._library.ask
        took_ms: list[float] = []

        async def one_after_another() -> None:
            while (sent_s := time.monotonic()) < began_s + seconds or not took_ms:
                if await ask(data) != data:
                    raise ValueError("a wrong answer")
                took_ms.append((time.monotonic() - sent_s) * 1e3)

        await asyncio.gather(*[one_after_another() for _ in range(in_flight)])
        count, elapsed_s = len(took_ms), time.monotonic() - began_s
        took_ms.sort()
        return {
            "count": count,
            "elapsed_s": elapsed_s,
            "p50_ms": took_ms[count // 2],
            "p99_ms": took_ms[count * 99 // 100],
        }

    async def notify(self, seconds: float, size_bytes: int) -> dict[str, float]:
        """Send one way for some seconds, each message by a call of its own."""
        data, send, count, began_s = os.urandom(size_bytes), self._library.send, 0, time.monotonic()
        while time.monotonic() < began_s + seconds or not count:
            await send(data)
            count += 1
        return {"count": count, "began_s": began_s}

    bulk = notify


async def _serve(commands: PeerCommands) -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        call = json.loads(line)
        answer: dict[str, float] = await getattr(commands, call["command"])(**call["arguments"]) or {}
        print(json.dumps(answer), flush=True)
    os._exit(0)  # threads of the libraries would keep the process


if __name__ == "__main__":
    asyncio.run(_serve(PeerCommands(sys.argv[1])))
