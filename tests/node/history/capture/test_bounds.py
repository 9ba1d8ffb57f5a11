"""Time and disk bound a capture's history, and `dep2p check` says when anything else cuts it short."""

import pytest
import trio

from tests.node.history.capture.bounds_setup import findings
from tests.node.history.capture.capture_setup import fleet, numbered, reliably


@pytest.mark.parametrize(
    ("bound", "most"), [("items_max", 5), ("retention_items", 5), ("bytes_max", 10), ("retention_bytes", 10)]
)
async def test_a_bound_that_cuts_the_retention_short_is_reported_with_what_is_left(autojump_clock, bound, most):
    async with fleet(1, options={"retention_s": 7 * 86_400, bound: most}) as (hub,):
        for body in numbered(10, 16):
            assert not findings(hub)
            await reliably(hub, [body])
            await trio.sleep(3)
        assert findings(hub) == [
            f"The capturing queue readings keeps only 0 min of its 7 days (5 messages): {bound} removes older ones"
        ]
