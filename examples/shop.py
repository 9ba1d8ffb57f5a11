"""A shop on three members, which may start in any order. Every accepted order is billed and audited.

python examples/shop.py web 8000          # needs `pip install fastapi uvicorn`
python examples/shop.py billing bills.db
python examples/shop.py audit
curl -X PUT localhost:8000/orders/17
"""

import asyncio
import math
import sqlite3
import sys
from contextlib import closing

from dep2p.client import Client, DaemonUnreachableError


async def web(client: Client, port: int) -> None:
    """Take orders. This member captures them, so it needs no other to be up."""
    import uvicorn
    from fastapi import FastAPI, HTTPException

    async def place(order: int) -> None:
        try:
            await client.publish_reliably("shop.placed", str(order))
        except DaemonUnreachableError:
            raise HTTPException(503, "try again") from None

    await client.queues.of().create("shop", {"capture": "shop.>"})
    app = FastAPI()
    app.put("/orders/{order}", status_code=202)(place)
    await uvicorn.Server(uvicorn.Config(app, port=port, log_level="warning")).serve()


async def billing(client: Client, db: sqlite3.Connection) -> None:
    """Share the orders with other workers. An order can come twice, so its id is the bill's key."""

    async def bill(order: str) -> None:
        with db:
            is_new = db.execute("insert or ignore into bills values (?)", (order,)).rowcount
        print("billed" if is_new else "repeated", order, flush=True)

    db.execute("create table if not exists bills (id primary key)")
    queues = await client.queues.find("shop", channel="billing")
    async with queues.consumer("shop", "billing", bill, from_start=True):
        await client.serve()


async def audit(order: str) -> None:
    """Record each order."""
    print("audited", order, flush=True)


async def main() -> None:
    """Run one of the three programs."""
    async with Client.open(startup_wait_s=math.inf, call_reconnect_s=10) as client:
        match sys.argv[1:]:
            case ["web", port] if port.isdecimal():
                await web(client, int(port))
            case ["billing", path]:
                with closing(sqlite3.connect(path)) as db:
                    await billing(client, db)
            case ["audit"]:
                client.on_message("shop.>", durable="audit", concurrency=16)(audit)
                await client.serve()
            case _:
                sys.exit(__doc__)


if __name__ == "__main__":
    asyncio.run(main())
