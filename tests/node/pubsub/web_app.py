"""An app with a member on its LAN and a distant one, in virtual time."""

import math
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import trio

import dep2p
from dep2p import Dep2pError, Identity, Limits, Realm
from dep2p.testing import MemoryNetwork
from tests.node.pubsub.members import OPENINGS
from tests.outboxes import with_outbox


class UnevenNetwork(MemoryNetwork):
    """A LAN and one member that is further away, whose traffic is counted."""

    def __init__(self, far_round_trip_s):
        super().__init__()
        self.far_id, self.far_bytes, self.far_bytes_per_s = None, 0, math.inf
        self._far_latency_s = far_round_trip_s / 2

    def post(self, sender, receiver, deliver, size_bytes=0):
        if self.far_id in (sender, receiver):
            self.far_bytes += size_bytes
            self.latency_s, self.bytes_per_s = self._far_latency_s, self.far_bytes_per_s
        else:
            self.latency_s, self.bytes_per_s = 0.001, math.inf
        super().post(sender, receiver, deliver, size_bytes)
        self.latency_s = self._far_latency_s


async def ignore(_message):
    pass


class WebApp(AsyncExitStack):
    """`app` is connected to the nodes `near` and `far`."""

    def __init__(self, far_round_trip_s):
        super().__init__()
        self.network, self.realm = UnevenNetwork(far_round_trip_s), Realm.generate("team")

    async def start(self, opening):
        # The ids decide which member is the hub, and so how many copies of a table cross the far link.
        host, near_host, far_host = [self.network.host(Identity(bytes([each]) * 32)) for each in (2, 1, 3)]
        self.app_id, self.network.far_id = host.peer_id, far_host.peer_id
        options = {"host": host, "identity": host.identity, "limits": Limits(pubsub_topics_max=4_000)}
        self.app = await self.enter_async_context(OPENINGS[opening](self.realm, **options))
        self.near, self.far = await self.node(near_host), await self.node(far_host)
        for each in (self.near, self.far):
            await each.connect(host.listen_addrs()[0])
        await trio.sleep(30)

    async def node(self, host, **options):
        realm = dep2p.Realm.from_invite(self.realm.invite()).realm
        identity = dep2p.Identity(host.identity.private_seed)
        return await self.enter_async_context(
            dep2p.Node.open(realm, host=host, identity=identity, **with_outbox(options))
        )

    async def add_users(self, count):
        """Give each of so many users a standing subscription of its own."""
        for number in range(count):
            self.app.on_message(f"user.{number:08}.events")(ignore)
        await trio.sleep(10)

    async def gets_first(self, publish, topic, name=None, **options):
        """Whether a message that is published as soon as `subscribe` has returned arrives."""
        async with self.app.subscribe(name or topic, **options) as messages:
            with trio.move_on_after(3), suppress(Dep2pError):
                await publish(topic, b"first")
                async for message in messages:
                    if getattr(message, "body", None) == b"first":
                        return True
        return False

    async def read(self, name, timeout_s, **options):
        """Return the bodies that a subscription gets, with the timeout around its entry."""
        bodies = []
        with trio.move_on_after(timeout_s):
            async with self.app.subscribe(name, **options) as messages:
                async for message in messages:
                    bodies.append(message.body)
        return bodies


@asynccontextmanager
async def web_app(far_round_trip_s, opening="client"):
    async with WebApp(far_round_trip_s) as web:
        await web.start(opening)
        yield web
        web.network.heal()
        web.network.far_bytes_per_s = math.inf
