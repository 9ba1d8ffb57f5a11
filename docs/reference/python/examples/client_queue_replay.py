"""Publish once; keep, find, replay and back up messages (client).

Shows: ClientQueues.publish_once, ClientQueues.set_retention, ClientQueues.browse, ClientQueues.seek,
ClientQueues.set_message_size, ClientQueues.import_messages, PublishedMessage, ClientQueues.backup, BackupSummary
"""

import asyncio
import tempfile

from dep2p.client import Client


async def main() -> None:
    async with Client.open() as client:
        queues = client.queues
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

        with tempfile.TemporaryDirectory() as folder:
            print((await queues.backup(f"{folder}/monday.sqlite")).messages >= 2)  # True
        await queues.delete("bills")


asyncio.run(main())
