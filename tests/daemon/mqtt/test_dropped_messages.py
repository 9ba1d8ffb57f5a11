"""An acknowledged message that the broker drops stays in `dep2p losses`, and nothing else does."""

import pytest
import trio

from tests.daemon.mqtt.world import PERSISTENT, open_sites

EXPIRES_SOON, TAKES_64_BYTES = b"\x11" + (10).to_bytes(4), b"\x27" + (64).to_bytes(4)


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    ("text", "properties", "cause"),
    [("a", EXPIRES_SOON, "expired"), ("a", TAKES_64_BYTES, "packet size"), ("$share/w/a", b"", "last client left")],
    ids=["expiry", "size", "jobs"],
)
async def test_a_drop_is_recorded_once_with_its_cause(autojump_clock, text, properties, cause, qos):
    async with open_sites() as (site,):
        reader = await site.subscriber(text, "reader", properties=properties)
        await (await site.connect()).publish("a", bytes(100), qos)
        await reader.drop()
        await trio.sleep(15)
        await site.restart()
        await trio.sleep(5)
        assert [(each.count, cause in each.cause) for each in site.node.losses.unacknowledged] == [(1, True)] * qos


async def test_a_job_that_passes_to_another_worker_and_a_clean_end_are_no_loss(autojump_clock):
    async with open_sites() as (site,):
        first, watcher = await site.subscriber("$share/w/a", "one", properties=EXPIRES_SOON), await site.subscriber("a")
        await (await site.connect()).publish("a", b"job", 1)
        second = await site.subscriber("$share/w/a", "two", **PERSISTENT)
        for each in (watcher, second, first):
            await each.drop()
        await trio.sleep(15)
        assert await (await site.connect("two", **PERSISTENT)).payloads() == [b"job"]
        assert not site.node.losses.unacknowledged
