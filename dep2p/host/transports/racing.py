"""Tries several ways to make one connection, each a little after the one before."""

from collections.abc import Awaitable, Callable, Mapping

import trio
from libp2p.io.exceptions import IOException

from dep2p.errors import StreamClosedError
from dep2p.host.connections.dialer import DialedConnection, failure_reason
from dep2p.host.connections.upgrade import UpgradeError


async def first_connection[C: DialedConnection](ways: Mapping[str, Callable[[], Awaitable[C]]], stagger_s: float) -> C:
    """Return the connection of the first way that succeeds.

    The next way starts when the previous one fails, or after ``stagger_s``. Raises UpgradeError with each way's name
    and reason.
    """
    found: list[C] = []
    reasons: list[str] = []

    async def attempt(name: str, failed: trio.Event) -> None:
        try:
            found.append(await ways[name]())
            nursery.cancel_scope.cancel()
        except (OSError, IOException, UpgradeError, StreamClosedError) as error:
            reasons.append(f"{name}: {failure_reason(error)}")
            failed.set()

    async with trio.open_nursery() as nursery:
        for name in ways:
            failed = trio.Event()
            nursery.start_soon(attempt, name, failed)
            with trio.move_on_after(stagger_s):
                await failed.wait()
    if not found:
        raise UpgradeError(", and ".join(reasons))
    for duplicate in found[1:]:
        await duplicate.close()
    return found[0]
