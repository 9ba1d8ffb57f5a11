"""What `test_handlers.py` shares with other tests."""

from contextlib import asynccontextmanager

from dep2p import (
    QueueOptions,
)

KINDS = ("request", "notify", "stream", "topic", "queue")


@asynccontextmanager
async def served(program, me, kind, name, handler):
    """Register a handler, and yield a function that sends it a body."""

    async def stream(body):
        async with program.stream(me, name, body) as opened:
            await opened.receive()

    if kind == "queue":
        queue = await program.queues.create(name, QueueOptions(max_attempts=1))
        async with queue.consumer("workers", handler, concurrency=1):
            yield queue.publish
        return
    await (await getattr(program, "on_message" if kind == "topic" else f"on_{kind}")(name))(handler)
    await program.handlers_ready()
    yield {
        "request": lambda body: program.request(me, name, body),
        "notify": lambda body: program.notify(me, name, body),
        "stream": stream,
        "topic": lambda body: program.publish(name, body),
    }[kind]
