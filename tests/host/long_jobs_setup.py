"""What `test_long_jobs.py` shares with other tests."""

import math
from contextlib import asynccontextmanager

import trio

HOUR_S = 3_600.0


@asynccontextmanager
async def quiet_jobs(caller, worker, *, kinds=("request", "stream")):
    """Keep a request and a stream open and silent during the block; both must finish after it."""
    finish, begun, results = trio.Event(), trio.Semaphore(0), {}

    @worker.on_request("job")
    async def job(_request):
        begun.release()
        await finish.wait()
        return b"done"

    @worker.on_stream("render")
    async def render(stream):
        begun.release()
        await finish.wait()
        await stream.send(b"done")

    async def request():
        results["request"] = await caller.request(worker.peer_id, "job", b"", timeout_s=48 * HOUR_S)

    async def stream():
        async with caller.stream(worker.peer_id, "render", idle_timeout_s=math.inf) as items:
            results["stream"] = await anext(items)

    async with trio.open_nursery() as nursery:
        for kind in kinds:
            nursery.start_soon({"request": request, "stream": stream}[kind])
            await begun.acquire()
        yield
        finish.set()
    assert results == dict.fromkeys(kinds, b"done")


async def greet(caller, worker):
    @worker.on_request("hello")
    async def hello(request):
        return request.body

    await caller.request(worker.peer_id, "hello", b"")
