"""A durable reader of many devices keeps its place when one copy of the capture is on the last release."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from dep2p import Identity, Node, Realm
from dep2p.node.history.capture.service import Captures
from dep2p.protocols.capture.wire import Save, SaveDifference
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of, numbered
from tests.node.history.capture.large_positions_setup import read_slowly
from tests.simulation.previous_release import PREVIOUS_RELEASE, imported_release

DEVICES = 200
REPAIR_S = 15


class MixedCopies:
    """Two hubs that capture the readings, one of each release, and the key of their reader."""

    def __init__(self):
        self.network, self.realm, self.reader = MemoryNetwork(), Realm.generate("fleet"), Identity.generate()

    async def start(self, stack, folder):
        host = self.network.host()
        opening = Node.open(self.realm, host=host, identity=host.identity, data_dir=folder / "new")
        self.new = await stack.enter_async_context(opening)
        self.realm = self.realm.with_bootstrap(self.new.listen_addrs())
        release, key = imported_release(PREVIOUS_RELEASE), bytes(range(32))
        realm = release.Realm.from_invite(self.new.invite(shared_secret=True)).realm
        host = self.network.host(Identity(key))
        opening = release.Node.open(realm, host=host, identity=release.Identity(key), data_dir=folder / "old")
        self.old = await stack.enter_async_context(opening)
        self.realm = self.realm.with_bootstrap([*self.new.listen_addrs(), *self.old.listen_addrs()])
        for hub in (self.new, self.old):
            await hub.queues.of("fleet").create("readings", {"capture": "sensors.>"})
        await trio.sleep(REPAIR_S)

    @asynccontextmanager
    async def member(self, identity=None, **options):
        host = self.network.host(identity)
        async with Node.open(self.realm, host=host, identity=host.identity, outbox="memory", **options) as node:
            yield node
        host.kill()

    async def publish_once(self):
        async with self.member(leaf=True) as device:
            await (await device.publish_reliably("sensors.once", b"once")).wait()

    @asynccontextmanager
    async def reading_until_a_crash(self, without=None):
        """Yield the subscription of a reader that saves nothing after the block. It cannot reach ``without``."""
        if without is not None:
            self.network.partition(self.reader.peer_id, without.peer_id)
        with trio.CancelScope() as life:
            async with self.member(self.reader) as node:
                await trio.sleep(REPAIR_S)
                async with node.subscribe("sensors.>", durable="database", since_s=3_600) as messages:
                    yield messages
                    node.host.kill()
                    life.cancel()
        self.network.heal()


@pytest.fixture
def saves(monkeypatch):
    """The positions that copies have taken, as (copy, type of the request)."""
    ask, found = Captures.ask, []

    async def noted(captures, source, request, reply):
        answer = await ask(captures, source, request, reply)
        if isinstance(request, Save):
            found.append((source.peer, type(request)))
        return answer

    monkeypatch.setattr(Captures, "ask", noted)
    return found


async def test_a_crash_repeats_nothing_whichever_release_has_the_position(autojump_clock, saves, tmp_path):
    async with AsyncExitStack() as stack:
        await (copies := MixedCopies()).start(stack, tmp_path)
        old, new = copies.old, copies.new
        for _ in range(DEVICES // 20):
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(copies.publish_once)

        async with copies.reading_until_a_crash() as messages:
            assert await all_of(messages, 5) == [b"once"] * DEVICES
            saves.clear()
            await read_slowly(new, messages, numbered(0, 5))
        assert set(saves) == {(new.peer_id, SaveDifference), (old.peer_id, SaveDifference)}

        # Each reader resumes from one copy, which has the position from the reader before it, or else only by repair.
        for number, (reached, other) in enumerate([(old, new), (new, old), (old, new)], 1):
            async with copies.reading_until_a_crash(without=other) as messages:
                assert await all_of(messages, 5) == []
                saves.clear()
                await read_slowly(reached, messages, numbered(10 * number, 10 * number + 5))
            assert set(saves) == {(reached.peer_id, SaveDifference)}
