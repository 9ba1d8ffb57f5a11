"""A program that uses what release 0.14.0 added. It must run, unchanged, on every later release.

A quiet capture stores a single reliable publish at once, and a durable reader then gets it. Do not adapt it to a
release.
"""

import asyncio
import tempfile
from pathlib import Path

from dep2p import Realm
from dep2p.client import Client

PATIENCE_S = 120
OPTIONS = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}


async def main(root):
    async with asyncio.timeout(PATIENCE_S), Client.embedded(Realm.generate("team"), data_dir=root, **OPTIONS) as client:
        await client.queues.of("team").create("events", {"capture": "shop.>"})
        receipt = await client.publish_reliably("shop.placed", b"order")
        await receipt.wait()
        async with client.subscribe("shop.placed", durable="books") as messages:
            assert (await anext(messages)).body == b"order"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        asyncio.run(main(Path(folder, "node")))
    print("a program for release 0.14.0 runs")
