"""Programs on several members start in any order."""

import pytest
import trio

from tests.pubsub.capture.test_clients import two_clients


@pytest.mark.parametrize("options", [{}, {"capture": "shop.>"}], ids=["queue", "capture"])
async def test_a_second_queue_warns_at_each_start_unless_it_is_a_copy(autojump_clock, caplog, options):
    async with two_clients() as (owner, other):
        for client in (owner, other, owner, other):
            caplog.clear()
            await client.queues.of("team").create("orders", options)
            is_warned = f"{await owner.peer_id()} also hosts a queue 'orders'" in caplog.text
            assert is_warned == ("also hosts" in caplog.text) == (client is other and not options)
            await trio.sleep(6)
