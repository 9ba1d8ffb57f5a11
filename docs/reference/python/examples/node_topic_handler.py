"""Handle each message of a topic.

Shows: Node.on_message, TopicHandlerOptions
"""

import trio

from dep2p import TopicHandlerOptions, TopicMessage
from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(1) as (node,):
        options = TopicHandlerOptions(concurrency=4)

        @node.on_message("sensors.*", **options)
        async def record(message: TopicMessage[float]) -> None:
            print(message.topic, message.body)  # sensors.hall 21.5

        await node.handlers_ready()
        await node.publish("sensors.hall", 21.5)
        await node.drain()  # waits for the handler


trio.run(main)
