"""A running durable reader whose only capture ends."""

import pytest
import trio

from dep2p import NotCapturedError
from tests.node.history.capture.capture_setup import fleet, take


async def test_a_durable_reader_waits_for_the_replacement_of_a_removed_member(autojump_clock):
    async with fleet(3, 1) as (hub, desk, spare), desk.subscribe("sensors.>", durable="x") as messages:
        await desk.governance().rotate()
        await trio.sleep(5)
        await spare.publish_reliably("sensors.a", b"before")
        assert await take(messages, 1) == [b"before"]
        await desk.governance().remove(hub.peer_id)
        await trio.sleep(600)
        await spare.queues.of().create("readings", {"capture": "sensors.>"})
        await spare.publish_reliably("sensors.a", b"after")
        assert await take(messages, 1) == [b"after"]


async def test_a_durable_reader_ends_when_its_capture_is_deleted(autojump_clock):
    async with fleet(2, 1) as (hub, desk), desk.subscribe("sensors.>", durable="x") as messages:
        await hub.queues.of().delete("readings")
        with pytest.raises(NotCapturedError):
            await take(messages, 1)
