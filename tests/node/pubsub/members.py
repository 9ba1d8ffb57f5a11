"""Members on a network with latency, which no fixture connects or waits for."""

from contextlib import AsyncExitStack

import trio

from dep2p import CaughtUp, Node, Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from dep2p.testing.memory import MemoryConnection
from tests.outboxes import with_outbox

ROUND_TRIP_S = 0.1
OPENINGS = {"node": Node.open, "client": Client.embedded}


class LooseMembers(AsyncExitStack):
    def __init__(self, latency_s=ROUND_TRIP_S / 2):
        super().__init__()
        self.network, self.realm, self.hosts = MemoryNetwork(latency_s=latency_s), Realm.generate("team"), {}

    async def open(self, opening="node", **options):
        host = self.network.host()
        member = await self.enter_async_context(
            OPENINGS[opening](self.realm, host=host, identity=host.identity, **with_outbox(options))
        )
        self.hosts[member] = host
        return member

    async def pair(self, opening="node", leaf=None, **options):
        """Return a publisher and a subscriber that have run for a while, unconnected."""
        pair = [await self.open(opening, leaf=leaf == each, **options) for each in ("publisher", "subscriber")]
        await trio.sleep(5)
        return pair

    async def connect(self, dialer, dialed):
        await dialer.connect(self.hosts[dialed].listen_addrs()[0])


async def bodies_of(messages, within_s=5):
    bodies = []
    with trio.move_on_after(within_s):
        async for message in messages:
            if not isinstance(message, CaughtUp):
                bodies.append(message.body)
    return bodies


def delay_streams(monkeypatch, late_s, *, to, error=None):
    """Let each new stream of pub/sub to a member open late, or fail then."""
    open_stream = MemoryConnection.open_stream

    async def open_late(connection, protocol, **options):
        stream = await open_stream(connection, protocol, **options)
        if "/pubsub/" in protocol and connection.peer == to.peer_id:
            await trio.sleep(late_s)
            if error is not None:
                stream.reset()
                raise error
        return stream

    monkeypatch.setattr(MemoryConnection, "open_stream", open_late)
