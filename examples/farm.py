"""A render farm: each scene goes to a free worker, takes as long as it needs, and returns 100 MB.

    python examples/farm.py work                  # on each machine, once for each core
    python examples/farm.py render a.raw b.raw    # on any member: one scene for each file to write

The scene of a worker that dies goes to another.
"""

import asyncio
import hashlib
import math
import sys
from contextlib import suppress
from pathlib import Path

from dep2p.client import Client, ClientStream, Dep2pError, StreamClosedError


def compute(scene: bytes, frame: int) -> bytes:
    """Return one megabyte of a result. Your work goes here."""
    return hashlib.shake_128(b"%d %b" % (frame, scene)).digest(1_000_000)


async def work() -> None:
    """Render one scene at a time."""
    async with Client.open() as client:

        @client.on_stream("render", group="farm", concurrency=1)
        async def serve(stream: ClientStream) -> None:
            print("rendering", stream.body, flush=True)
            for frame in range(100):
                await stream.send(await asyncio.to_thread(compute, stream.body, frame))

        await client.handlers_ready()
        print("working", flush=True)
        await asyncio.Event().wait()


async def render(client: Client, path: Path) -> None:
    """Wait for a free worker, and write its result. The file gets its name when it is whole."""
    scene, part = path.name.encode(), Path(f"{path}.part")
    while True:
        try:
            async with client.stream_any("render", scene, idle_timeout_s=math.inf, idempotent=True) as stream:
                with await asyncio.to_thread(lambda: part.open("wb")) as file:
                    async for frame in stream:
                        await asyncio.to_thread(file.write, frame)
            print("done", await asyncio.to_thread(part.replace, path), flush=True)
            return
        except StreamClosedError as error:  # the worker was lost; a failed handler would only fail again
            print(f"again {path}: {error}", flush=True)


async def render_all(names: list[str]) -> None:
    """Start all streams at once: the node hands them out."""
    async with Client.open() as client:
        await asyncio.gather(*(render(client, Path(name)) for name in dict.fromkeys(names)))


if __name__ == "__main__":
    if sys.argv[1:2] not in (["work"], ["render"]):
        sys.exit(__doc__)
    try:
        with suppress(KeyboardInterrupt):
            asyncio.run(work() if sys.argv[1] == "work" else render_all(sys.argv[2:]))
    except (Dep2pError, OSError) as failed:
        sys.exit(f"farm: {failed}")
