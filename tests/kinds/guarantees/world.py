"""Members with clients and data directories, whose outages can last for days of virtual time."""

import functools
import inspect
from contextlib import asynccontextmanager

import trio

from dep2p import HistoryGap, Identity, Lagged, Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks, run_with_clocks

HOUR_S, DAY_S = 3_600, 86_400
GAP = "gap"


class Firm:
    def __init__(self, folder, clocks):
        self._folder, self._clocks = folder, clocks
        self.network, self._realm, self.hosts = MemoryNetwork(latency_s=0.01), Realm.generate("firm"), {}

    @asynccontextmanager
    async def running(self, name, **options):
        """Start a member, with the identity, address and data that it had before."""
        earlier = self.hosts.get(name)
        host = self.hosts[name] = self.network.host(earlier.identity if earlier else Identity.generate())
        host.addr = earlier.addr if earlier else host.addr
        options |= {"host": host, "identity": host.identity, "data_dir": self._folder / name}
        others = [each.addr for each in self.hosts.values() if each is not host]
        async with Client.embedded(self._realm, bootstrap=others, **options) as client:
            await trio.sleep(3)
            yield client
            await trio.sleep(3)
        host.kill()

    @asynccontextmanager
    async def cut_off(self, name):
        await trio.sleep(5)
        host = self.hosts[name]
        for other in self.hosts.values():
            if other is not host:
                self.network.partition(host.peer_id, other.peer_id)
        for connection in host.connections():
            connection.twin.end("liveness")
            connection.end("liveness")
        await trio.sleep(1)
        yield
        self.network.heal()

    async def pass_time(self, seconds):
        """Long times pass in four leaps, between which the members do their periodic work."""
        awake_s = min(seconds / 5, 31)
        await trio.sleep(awake_s)
        for _ in range(4):
            self._clocks.loop.jump((seconds - 5 * awake_s) / 4)
            await trio.sleep(awake_s)


def in_a_firm(story):
    """Make a test of a coroutine function whose first parameter is a `Firm`."""

    @functools.wraps(story)
    def test(tmp_path, **arguments):
        clocks = VirtualClocks()
        run_with_clocks(lambda: story(Firm(tmp_path, clocks), **arguments), 1, clocks)

    first, *others = inspect.signature(story).parameters.values()
    test.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
    return test


async def read(messages, seconds=70):
    """Return the bodies and gaps that come within that time."""
    got = []
    with trio.move_on_after(seconds):
        async for each in messages:
            got.append(GAP if isinstance(each, Lagged | HistoryGap) else each.body)
    return got


async def warnings_of(client):
    """Return the kinds of the findings of `dep2p check`."""
    return {each.kind for each in (await client.admin.monitor()).attention}
