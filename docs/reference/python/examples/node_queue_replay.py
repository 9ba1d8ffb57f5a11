"""Publish once; keep, find and replay messages (node).

Shows: Queues.publish_once, Queues.set_retention, Queues.browse, Queues.seek,
Queues.set_message_size, Queues.import_messages, PublishedMessage
"""

import trio

from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(1) as (ann,):
        queues = ann.queues
        await queues.create("bills")
        await queues.set_retention("bills", retention_s=86_400)
        await queues.set_message_size("bills", 65_536)
        first = await queues.publish_once("bills", b"bill 17", "order-17", key="ann")
        again = await queues.publish_once("bills", b"bill 17", "order-17", key="ann")
        print(first.already, again.already, again.id == first.id)  # False True True

        async with queues.consume("bills", "mail", count=1) as messages:
            async for message in messages:
                await message.finish(durable=True)
        async with queues.browse("bills", key="ann") as stored:
            found = [each async for each in stored]
        print([(each.body, each.state) for each in found])  # [(b'bill 17', 'finished')]
        print(await queues.seek("bills", "mail", first.id))  # 1
        print(await queues.import_messages("bills", found, finished=True))  # 1


trio.run(main)
