"""What `test_membership_real.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from dep2p.base.limits import Limits
from dep2p.host.host import LibP2PHost
from dep2p.identity import Identity
from dep2p.node.realm.membership import Membership
from tests.node.realm.realm_nodes import TEAM

LISTEN = ["/ip4/127.0.0.1/tcp/0"]


@asynccontextmanager
async def memberships(count: int) -> AsyncGenerator[tuple[list[Membership], list[LibP2PHost]]]:
    async with AsyncExitStack() as stack:
        identities = [Identity.generate() for _ in range(count)]
        hosts = [await stack.enter_async_context(LibP2PHost.open(one, listen=LISTEN)) for one in identities]
        nursery = await stack.enter_async_context(trio.open_nursery())
        made = [Membership(TEAM, host, one, Limits()) for host, one in zip(hosts, identities, strict=True)]
        for membership in made:
            await nursery.start(membership.run)
        yield made, hosts
        nursery.cancel_scope.cancel()


async def until_all_up(made: list[Membership], expected: int) -> None:
    """By events, not by looking again and again."""
    changed = trio.Event()
    ends = [membership.subscribe(lambda _event: changed.set()) for membership in made]
    with trio.fail_after(20):
        while any([one.state for one in m.members()].count("up") < expected for m in made):
            await changed.wait()
            changed = trio.Event()
    for end in ends:
        end()
