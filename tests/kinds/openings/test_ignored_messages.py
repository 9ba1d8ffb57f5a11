"""A `decoded` loop that passes over an invalid message says so, and a durable name sets it aside."""

import logging
from logging.handlers import BufferingHandler

from dep2p import InvalidMessage
from tests.kinds.openings.world import covers, until


async def warnings_of_a_loop(program, topic, *, reads_errors, **options):
    log, logger = BufferingHandler(1_000), logging.getLogger("dep2p.messaging")
    logger.addHandler(log)
    try:
        async with program.subscribe(topic, **options) as messages:
            receipts = [await program.publish_reliably(topic, body) for body in ([], [], [], 7)]
            while isinstance(item := await anext(await messages.decoded(int)), InvalidMessage):
                if reads_errors:
                    assert item.error.app_code == "invalid_body"
            assert item.body == 7
        for receipt in receipts:
            await receipt.wait()
    finally:
        logger.removeHandler(log)
    return sum(f"ignored an InvalidMessage of {topic!r}" in each.getMessage() for each in log.buffer)


@covers(Subscription="decoded")
async def test_an_unread_invalid_message_is_logged_ever_more_rarely_and_fails_no_receipt(program):
    assert await warnings_of_a_loop(program, "careful", reads_errors=True) == 0
    assert await warnings_of_a_loop(program, "careless", reads_errors=False) == 2


@covers(Subscription="decoded")
async def test_a_durable_name_sets_aside_only_an_unread_one(program, folder):
    queues = await program.queues.of()
    await queues.create("kept", {"capture": "kept.>"})
    assert await warnings_of_a_loop(program, "kept.a", reads_errors=True, durable="careful") == 0
    assert await warnings_of_a_loop(program, "kept.b", reads_errors=False, durable="careless") == 2

    async def has_all_three():
        return [each.topic for each in await queues.set_aside("kept", "careless")] == ["kept.b"] * 3

    await until(has_all_three)
    assert await queues.set_aside("kept", "careful") == []
    assert not (folder / "node" / "losses.json").exists()
