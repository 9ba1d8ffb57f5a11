"""The programs of test_replaced_hubs.py. Each appends the orders that it has handled to a file: ROLE FILE."""

import asyncio
import itertools
import math
import sys
import time
from pathlib import Path

from dep2p import sync
from dep2p.client import Client

ORDERS_PER_S = 50


def record(body):
    with Path(sys.argv[2]).open("ab") as file:
        file.write(bytes(body) + b"\n")


async def handle(order):
    await asyncio.sleep(0.005 * (int(order.body) % 5))
    record(order.body)


async def shop(client):
    async def place(body):
        await client.publish_reliably("shop.placed", body, ttl_s=86_400)
        record(body)

    began_s = time.monotonic()
    async with asyncio.TaskGroup() as placing:  # so that slow commits do not lower the rate
        for number in itertools.count():
            await asyncio.sleep(began_s + number / ORDERS_PER_S - time.monotonic())
            placing.create_task(place(b"%d" % number))


async def billing(client):
    queues = await client.queues.find("events", channel="billing")
    async with queues.consumer("events", "billing", handle, from_start=True):
        await client.serve()


async def audit(client):
    client.on_message("shop.>", durable="audit", retry_delay_s=5, concurrency=16)(handle)
    await client.serve()


def blocking_billing():
    with sync.Client(startup_wait_s=math.inf) as client:
        queues = client.queues.find("events", channel="billing")
        with queues.consumer("events", "billing", lambda order: record(order.body), from_start=True):
            client.serve()


async def main(role):
    async with Client.open(startup_wait_s=math.inf) as client:
        await role(client)


if __name__ == "__main__":
    if sys.argv[1] == "blocking":
        blocking_billing()
    else:
        asyncio.run(main({"shop": shop, "billing": billing, "audit": audit}[sys.argv[1]]))
