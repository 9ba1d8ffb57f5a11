"""What `test_author_order.py` shares with other tests."""

import trio


async def publish(node, numbers, pause_s=0):
    """All have one key, so that the order of a worker is exactly that of its channel."""
    for number in numbers:
        await node.publish_reliably("shop.placed", b"%d" % number, ttl_s=86_400, wait_for="any")
        await trio.sleep(pause_s)


async def miss(hubs, app, first, numbers):
    """Let the channel's copy get 0, and be down while the other one gets ``numbers``."""
    await publish(app, [0], 2)
    await hubs.stop(first)
    await publish(app, numbers)
    await trio.sleep(20)
