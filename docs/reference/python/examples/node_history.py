"""Begin with the last values, or resume a durable subscription (node).

Shows: HistoryGap, HistoryOptions, DurableInfo, SetAsideInfo
"""

import trio

from dep2p import HistoryGap, TopicMessage
from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(2) as (ann, bob):
        await ann.queues.of().create("readings", {"capture": "sensors.>"})
        for body in (b"20.5", b"21.0"):
            await (await ann.publish_reliably("sensors.hall", body)).wait()
        for _ in range(2):
            async with bob.subscribe("sensors.>", durable="archive") as messages:  # or last=True, or since_s=3600
                item = await anext(messages)
                if isinstance(item, TopicMessage):
                    print(item.topic, item.body)  # sensors.hall b'20.5' | sensors.hall b'21.0'
                elif isinstance(item, HistoryGap):
                    print("messages are missing:", item.reason)
        for saved in await ann.queues.of().durables("readings"):
            print(saved.name, saved.topic)  # archive sensors.>
        failed = await ann.queues.of().set_aside("readings", "archive")  # what its handler keeps failing on
        print([each.excerpt for each in failed])  # []


trio.run(main)
