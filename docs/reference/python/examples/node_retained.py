"""Keep the current value of a topic (node).

Shows: Node.retained, CaughtUp, RetainedMessages, RetainOptions
"""

import trio

from dep2p import CaughtUp, TopicMessage
from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(2) as (ann, bob):
        await ann.publish("state.valve", b"open", retain=True, expiry_s=3600)
        print([value.topic for value in await bob.retained("state.>")])  # ['state.valve']
        async with bob.subscribe("state.>", retained=True) as messages:
            async for item in messages:
                if isinstance(item, TopicMessage):
                    print(item.body, item.is_retained)  # b'open' True
                elif isinstance(item, CaughtUp):
                    break


trio.run(main)
