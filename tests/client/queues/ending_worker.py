"""A worker for test_ending.py. Two of its jobs run until its consumer has begun to stop."""

import os
import signal
import sys

import anyio

from dep2p.client import Client


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await anyio.sleep(0.005)


async def say_ready():
    print("ready", flush=True)


async def loop(client):
    async with client.queues.consume("jobs", "work", max_in_flight=10) as messages:
        async for message in messages:
            if message.body == b"1":
                await say_ready()
                await client._background.stopping.wait()
            await client.queues.publish("results", message.body)
            await message.finish()
    os._exit(99)


async def push(client, how):
    is_full = anyio.Event()

    async def handle(message):
        await is_full.wait()
        if message.body == b"2":
            sys.exit(3)
        await until(lambda: consumer.statistics().get("released"))
        if how == "stuck":
            await say_ready()
            await anyio.sleep_forever()
        await producer.send(message.body)

    async with (
        client.queues.producer("results") as producer,
        client.queues.consumer(
            "jobs", "work", handle, concurrency=2 + (how == "handler exits"), cache_items=10
        ) as consumer,
    ):
        await until(lambda: consumer.cached == 10)
        is_full.set()
        if how in ("serve", "stuck"):
            async with anyio.create_task_group() as group:
                group.start_soon(say_ready)
                await client.serve()
            return
        await say_ready()
        if how == "exit":
            sys.exit(3)
        if how == "interrupt":  # from here, since trio raises a signal from outside in whichever task runs
            signal.raise_signal(signal.SIGINT)
        await anyio.sleep_forever()


async def main(socket, how):
    async with Client.open(socket, drain_timeout_s=600) as client:
        await (loop(client) if how == "loop" else push(client, how))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    anyio.run(main, *sys.argv[2:], backend=sys.argv[1])
