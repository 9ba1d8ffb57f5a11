"""A node inside the program, and typed payloads (client).

Shows: Client.embedded, InvalidMessage
"""

import asyncio
from dataclasses import dataclass

from dep2p import Realm
from dep2p.client import Client, InvalidMessage, TopicMessage


@dataclass
class Reading:
    celsius: float


async def main() -> None:
    opening = Client.embedded(Realm.generate("home"), listen=["/ip4/127.0.0.1/tcp/0"])
    async with opening as client, client.subscribe("hall") as messages:
        await client.publish("hall", Reading(20.5))
        await client.publish("hall", {"celsius": "warm"})
        readings = messages.decoded(Reading)
        for _ in range(2):
            item = await anext(readings)
            if isinstance(item, TopicMessage):
                print(item.body)  # Reading(celsius=20.5)
            elif isinstance(item, InvalidMessage):
                print(item.error.field)  # celsius


asyncio.run(main())
