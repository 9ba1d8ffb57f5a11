"""`check` says what the sessions of an MQTT site miss while that site is down."""

import pytest
import trio

from tests.simulation.plan import Actor
from tests.simulation.scripted import play


@pytest.mark.parametrize("kill", [False, True])
@pytest.mark.parametrize(
    ("machines", "down", "kind"), [(3, 1, "members_down"), (3, 2, "members_down"), (2, 1, "cut_off")]
)
def test_the_finding_of_a_site_that_is_down_says_what_it_misses(machines, down, kind, kill):
    async def script(stage):
        await stage.world.stop_node(down, kill=kill)
        await trio.sleep(60)
        (finding,) = await stage.findings(0)
        assert finding.kind == kind
        assert ("miss programs' reliable publishes" in finding.todo) == (down == 1)
        assert ("A longer `ttl_s` prevents that" in finding.todo) == (down == 1)

    play(script, machines, readers=(Actor("device", "mqtt1", 1, "topic0"),))
