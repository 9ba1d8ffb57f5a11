"""History is kept and read without a time limit."""

import math

import pytest

from dep2p import QueueOptions
from tests.kinds.openings.world import covers


@covers(Node="subscribe")
async def test_infinity_is_the_longest_time_and_zero_keeps_its_meaning(program):
    queues = await program.queues.of()

    async def retention_s(name):
        return (await queues.info(name)).options.retention_s

    await queues.create("all", {"capture": "all", "retention_s": math.inf, "ttl_s": math.inf})
    await queues.create("typed", QueueOptions(capture="typed", retention_s=math.inf))
    await queues.create("week", {"capture": "week", "retention_s": 0})
    assert [await retention_s(name) for name in ("all", "typed", "week")] == [1e11, 1e11, 7 * 86_400]
    await queues.set_retention("week", retention_s=math.inf)
    assert await retention_s("week") == 1e11

    await (await program.publish_reliably("all", b"first")).wait()
    async with program.subscribe("all", since_s=math.inf) as messages:
        assert (await anext(messages)).body == b"first"
    for wrong in (-math.inf, math.nan):
        with pytest.raises(ValueError, match="since_s"):
            await program.subscribe("all", since_s=wrong)
