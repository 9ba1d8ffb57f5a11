"""The program of transient.py: a subscriber on `Client.embedded`, with a new identity in each run."""

import contextlib
from unittest.mock import patch

import trio

from dep2p import Identity
from dep2p.client import Client
from dep2p.protocols.rights.sealing import SealedNames
from tests.simulation.history import EXITED
from tests.simulation.network import PlannedHost
from tests.simulation.programs import ReadingProgram


class EmbeddedProgram(ReadingProgram):
    invite = None
    """The realm and the addresses with which each run joins."""
    _host = None

    def crash(self, seconds):
        """Every second run dies with its machine, so that its connections only fall silent."""
        self.note("ending")
        if self._host is not None:
            (self._host.vanish if self._connections % 2 else self._host.kill)()
        super().crash(seconds)

    def exit(self, seconds):
        self.note("ending")
        super().exit(seconds)

    async def _connect(self):
        number = self._next_machine()
        self._peers.renew(number)
        (directory := self._world.root / f"{number}.run-{self._connections}").mkdir()
        host = self._host = PlannedHost(self._world.network, self._peers.keys[number], number, directory)
        self.note("starting")
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(host.run)
                nursery.start_soon(host.probe_connections)
                await self._subscribe(host)
                nursery.cancel_scope.cancel()
        finally:
            self._host = None
            host.kill()
            self.note("ending")
        return EXITED if self._is_exiting else ""

    async def _subscribe(self, host):
        plan = self._world.network.plan
        sealed = SealedNames(topics=["data.>=member"] if "sealed" in plan.options else [])
        async with contextlib.AsyncExitStack() as stack:
            with patch.object(Identity, "generate", return_value=host.identity):  # as if it had made its own
                opening = Client.embedded(host=host, leaf=plan.is_leaf(host.number), sealed=sealed)
                client = await stack.enter_async_context(opening)
            await client.join_realm(*self.invite)
            while not any(each.state == "up" for each in await client.members()):  # noqa: ASYNC110
                await trio.sleep(0.5)
            await self._read(client.subscribe(self._pattern))
