"""Gateways, whose browsers subscribe in the process of a service, and tables of readers that travel as changes."""

import trio

from dep2p import Dep2pError
from tests.simulation.days import subscription_of

_CHANGES = "protocols.delivery.readers.changes"
_RETRY_S = 0.05
_VISIT_S = 20


def table_changes(draft):
    """Even the smallest table travels as a change, and on some days a link remembers only a few rows."""
    remembered_bytes = draft.rng.choice([600, 2 << 20, 2 << 20])
    shrunk = (f"{_CHANGES}:_ROWS_MIN", 1), (f"{_CHANGES}:_REMEMBERED_BYTES_MAX", remembered_bytes)
    draft.change(bounds=(*draft.plan.bounds, *shrunk))


def newcomers(draft):
    """A subscriber's daemon restarts while messages wait, and new subscriptions of its process are quicker than it."""
    rng, at_s = draft.rng, draft.moment_s()
    sender, reader = subscription_of(draft)
    down_s = rng.choice([4, 15])
    draft.step(at_s, rng.choice(["stop", "kill"]), reader.machine, down_s)
    draft.send_around(sender, at_s, down_s)
    draft.alter(reader, newcomers=rng.choice([1, 3]))


async def visit(client, pattern):
    """Subscribe as soon as the daemon is back, read for a while, and leave."""
    while True:
        try:
            async with client.subscribe(pattern) as items:
                with trio.move_on_after(_VISIT_S):
                    async for _ in items:
                        pass
        except Dep2pError:
            await trio.sleep(_RETRY_S)
        else:
            return
