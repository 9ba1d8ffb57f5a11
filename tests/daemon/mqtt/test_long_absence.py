"""The setting alone decides how long messages wait for a site."""

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.sites_setup import NUMBERS, isolate, publish_all

DAY_S = 86_400


@pytest.mark.long_except("author-7776000")
@pytest.mark.parametrize("kept_s", [90 * DAY_S, 1e12])
@pytest.mark.parametrize("holder", ["author", "hub"])
async def test_a_backlog_outlasts_30_days(autojump_clock, tmp_path, holder, kept_s):
    network = MemoryNetwork()
    async with hub_and_leaves(2, network, folder=tmp_path, session_expiry_max_s=kept_s) as sites:
        hub, ship, port = sites
        archive = await port.subscriber("readings", "archive", version=4, clean=False)
        isolate(network, port if holder == "hub" else ship, sites)
        await publish_all(await ship.connect(), "readings", 1)
        await trio.sleep(60)
        isolate(network, ship, sites)
        autojump_clock.jump(40 * DAY_S)
        await trio.sleep(5)
        network.heal()
        if holder == "hub":
            isolate(network, ship, [hub, port])
        assert await archive.payloads(wait_s=120) == NUMBERS
