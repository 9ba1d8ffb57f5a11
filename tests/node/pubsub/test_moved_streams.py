"""A second connection takes over while a subscriber holds its neighbour back."""

from itertools import chain, repeat
from unittest.mock import DEFAULT, patch

import trio
from trio.testing import MockClock

from tests.node.pubsub.nodes import host_of, joined, pubsub_nodes, take


async def test_messages_on_the_old_stream_arrive(autojump_clock: MockClock) -> None:
    count = 150  # more than the window of a stream
    async with pubsub_nodes(2) as nodes:
        reading, publishing = await joined(nodes)
        async with reading.subscribe(buffer_items=1, on_full="pause") as messages:
            for number in range(count):
                await publishing.publish(str(number).encode().ljust(8_000))
                await trio.sleep(0.001)
            host = host_of(nodes[1])
            [old] = host.connections()
            none_at_first = chain([list[object]()], repeat(DEFAULT))
            with patch.object(host, "connections", wraps=host.connections, side_effect=none_at_first):
                await host.dial(nodes[0].peer_id)
            await trio.sleep(8)
            assert nodes[1].counters()["pubsub_streams_moved"] == 1
            assert sorted(map(int, await take(messages, count))) == list(range(count))
        await trio.sleep(1)
        assert not [protocol for protocol in old.open_protocols() if "/pubsub/" in protocol]
