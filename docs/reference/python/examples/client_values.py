"""Set and read shared values (client).

Shows: Client.values
"""

import asyncio

from dep2p.client import Client


async def main() -> None:
    async with Client.open() as client:
        prices = client.values("prices", int)
        await prices.set("tea", 120)
        print(await prices.get("tea"))  # 120
        await prices.delete("tea")
        print(await prices.get("tea"))  # None


asyncio.run(main())
