"""What `test_holders.py` shares with other tests."""

from tests.node.delivery.log.log_setup import WEEK_S, read


async def visit_and_publish(fleet, bodies):
    async with fleet.running("author") as author:
        for body in bodies:
            await author.publish_reliably("a", body, ttl_s=WEEK_S)


async def visit_and_read(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
        return await read(messages, 20)
