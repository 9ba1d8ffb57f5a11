"""Embedded members in virtual time, of which one can be given a slow link at any moment."""

import inspect
import math
import random
import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from functools import wraps

import trio

from dep2p import Identity, Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork, run_seeded


class ThinTeam(MemoryNetwork):
    def __init__(self, stack, nursery):
        super().__init__(latency_s=0.025)
        self.enter, self._nursery, self._tasks = stack.enter_async_context, nursery, []
        self.ids, self.sent, self.received = {}, Counter(), Counter()
        self._stack, self._realm, self._slow, self._slow_bytes_per_s = stack, Realm.generate("team"), None, math.inf

    def post(self, sender, receiver, deliver, size_bytes=0):
        self.bytes_per_s = self._slow_bytes_per_s if self._slow in (sender, receiver) else math.inf
        self.sent[sender] += size_bytes
        self.received[receiver] += size_bytes
        super().post(sender, receiver, deliver, size_bytes)

    def slow_down(self, client, kbit):
        self._slow, self._slow_bytes_per_s = self.ids.get(client), kbit * 125

    def start_soon(self, run, *arguments):
        async def until_the_end():
            with scope:
                await run(*arguments)

        self._tasks.append(scope := trio.CancelScope())
        self._nursery.start_soon(until_the_end)

    def end(self):
        self.slow_down(None, math.inf)
        self.heal()
        for scope in self._tasks:
            scope.cancel()

    def folder(self):
        return self._stack.enter_context(tempfile.TemporaryDirectory())

    async def add(self, **options):
        identity = Identity.generate()
        host = self.host(identity)
        client = await self.enter(
            Client.embedded(self._realm, host=host, identity=identity, data_dir=self.folder(), **options)
        )
        for other in self.ids:
            await client.connect((await other.listen_addrs())[0])
        self.ids[client] = identity.peer_id
        return client

    async def cut_off(self, *clients):
        """Part each of these members from all others."""
        for one in clients:
            for other in [each for each in self.ids if each is not one]:
                self.partition(self.ids[one], self.ids[other])
        for one in clients:
            for other in [each for each in self.ids if each is not one]:
                await one.disconnect(self.ids[other])
                await other.disconnect(self.ids[one])
        await trio.sleep(60)

    async def meet(self, one, other, apart=()):
        """Heal the network, except for the pairs that stay ``apart``, and connect two members."""
        self.heal()
        for pair in apart:
            self.partition(*map(self.ids.get, pair))
        await one.connect((await other.listen_addrs())[0])


def in_team(script):
    """Make a test of ``script(team, …)``. Its other parameters are fixtures."""

    @wraps(script)
    def test(**fixtures):
        async def main():
            async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
                team = ThinTeam(stack, nursery)
                try:
                    await script(team, **fixtures)
                finally:
                    team.end()

        run_seeded(main, seed=1)

    signature = inspect.signature(script)
    test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    del test.__wrapped__
    return test


async def within(limit_s, is_done):
    with trio.fail_after(limit_s):
        while not is_done():  # noqa: ASYNC110  (virtual time)
            await trio.sleep(0.5)


def photo(number, size_bytes=100_000):
    return b"%05d" % number + random.Random(number).randbytes(size_bytes)


def number_of(message):
    return int(message.body[:5])
