"""What `test_changing_readers.py` shares with other tests."""

import trio

from tests.node.delivery.log.log_setup import WEEK_S, read


async def publish(node, bodies, topic="a.b", **options):
    return [await node.publish_reliably(topic, body, ttl_s=WEEK_S, **options) for body in bodies]


async def capture(node, name="history", **options):
    await node.queues.of("fleet").create(name, {"capture": "a.>", **options})
    await trio.sleep(5)


async def history(node):
    async with node.subscribe("a.>", since_s=WEEK_S) as messages:
        return await read(messages, 30)


async def dead_capture(fleet, is_leaf=False):
    """Return the id of a capturing member that the site knows, and that has stopped."""
    async with fleet.running("old") as old, fleet.running("site", is_leaf=is_leaf) as site:
        await capture(old)
        await (await publish(site, [b"first"]))[0].wait()
    return old.peer_id
