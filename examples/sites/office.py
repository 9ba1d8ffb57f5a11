"""The office of docs/howto/many-sites.md: it writes the sales of all shops into sales.db."""

import asyncio
import math
import sqlite3

from dep2p.client import Client


async def main() -> None:
    """Store each sale until the program is stopped."""
    db = sqlite3.connect("sales.db")
    db.execute("create table if not exists sales (id primary key, shop, item, cents)")
    async with Client.open(startup_wait_s=math.inf) as client:

        @client.on_message("sales", durable="database")
        async def store(sale: dict[str, str | int]) -> None:
            with db:  # if this raises, the sale comes again
                db.execute("insert or ignore into sales values (:id, :shop, :item, :cents)", sale)

        await client.serve()


asyncio.run(main())
