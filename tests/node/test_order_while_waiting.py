"""Calls that a program starts in an order keep it, however their waits end, and while new calls keep coming."""

from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import product
from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p import Dep2pError, Lagged, SessionOptions
from dep2p.base.limits import Limits
from dep2p.protocols.queues.admin import CreateQueue
from dep2p.testing import open_nodes

LIMITS = Limits(
    delivery_queue_items_max=4,
    link_out_items_max=4,
    link_in_items_max=4,
    pubsub_out_items_max=8,
    pubsub_slow_peer_s=3.0,
)
QUEUE = {"items_max": 4, "order": "strict"}
BULK_BYTES = 60_000
"""Bodies of this size soon fill the windows of a connection."""
NOISE = Random(0).randbytes(3 * BULK_BYTES)


class World:
    """A sender, a node whose reader is stuck at its first message, and a bystander."""

    def __init__(self, nursery, nodes):
        self.nursery = nursery
        self.sender, self.slow, self.healthy = nodes
        self.is_free = trio.Event()
        self.got = []
        self.read = None
        self._reader = trio.CancelScope()

    async def start_reader(self, read, *, is_watched=True):
        """Run ``read``, which takes a handler. Without ``is_watched``, the order of another reader is judged."""

        async def handle(body):
            if is_watched:
                self.note(body)
            await self.is_free.wait()

        async def run():
            with trio.CancelScope() as self._reader, suppress(Dep2pError):
                await read(handle)

        self.read = run
        self.nursery.start_soon(run)
        await trio.sleep(3)

    def note(self, body):
        if (number := int(body[:8])) not in self.got:
            self.got.append(number)

    async def watch_topic(self):
        async def handle(body):
            self.note(body)

        self.nursery.start_soon(read_topic, self.healthy, {}, handle)
        await trio.sleep(3)

    def end_reader(self):
        self._reader.cancel()


def body_of(number, size=0):
    """The sizes differ, so that a later message may fit where an earlier one does not."""
    return b"%8d" % number + NOISE[: size // (1 + number % 3)]


async def read_topic(node, options, handle):
    async with node.subscribe("orders", **options) as messages:
        async for each in messages:
            if not isinstance(each, Lagged):
                await handle(each.body)


async def read_notifies(node, handle):
    async def on_notify(notification):
        await handle(notification.body)

    unregister = node.messaging().on_notify("orders", on_notify)
    try:
        await trio.sleep_forever()
    finally:
        unregister()


async def read_queue(queues, handle):
    async with queues.consume("orders", "billing", exclusive=True, from_start=True) as jobs:
        async for job in jobs:
            await handle(job.body)
            with suppress(Dep2pError):
                await job.finish()


# Each of these starts its readers, and returns the call, which takes a number.


async def reliable_publish(world, ttls_s=(None,)):
    await world.start_reader(partial(read_topic, world.slow, {}), is_watched=False)
    await world.watch_topic()
    return lambda number: world.sender.publish_reliably("orders", body_of(number), ttl_s=ttls_s[number % len(ttls_s)])


async def reliable_publish_to_other_peers(world):
    """Only every second message waits for the slow reader itself."""
    await reliable_publish(world)
    peers = [world.slow.peer_id, world.healthy.peer_id]
    return lambda number: world.sender.publish_reliably("orders", body_of(number), critical_peers=peers[number % 2 :])


async def reliable_send(world):
    await world.start_reader(partial(read_notifies, world.slow))
    return lambda number: world.sender.send(world.slow.peer_id, "orders", body_of(number), reliable=True)


async def notify(world):
    await world.start_reader(partial(read_notifies, world.slow))
    return lambda number: world.sender.notify(world.slow.peer_id, "orders", body_of(number, 3 * BULK_BYTES))


async def plain_publish(world, slow=None):
    options = {"on_full": "pause", "buffer_items": 2}
    await world.start_reader(partial(read_topic, slow or world.slow, options), is_watched=slow is None)
    if slow is not None:
        await world.watch_topic()
    return lambda number: world.sender.publish("orders", body_of(number, 3 * BULK_BYTES * (slow is None)))


async def plain_publish_to_own_node(world):
    return await plain_publish(world, world.sender)


async def queue_at(world, host, nodes=(), **options):
    request = CreateQueue(queue="orders", options=QUEUE | options, nodes=tuple(each.peer_id for each in nodes))
    await host.queues.of().ask(request)
    await world.start_reader(partial(read_queue, world.slow.queues.at(host.peer_id)))
    return world.sender.queues.of() if host is world.sender else world.sender.queues.at(host.peer_id)


async def own_queue(world):
    queues = await queue_at(world, world.sender)
    return lambda number: queues.publish("orders", body_of(number), key="k")


async def own_queue_full_of_bytes(world):
    queues = await queue_at(world, world.sender, items_max=1_000, bytes_max=200_000, message_bytes_max=100_000)
    return lambda number: queues.publish("orders", body_of(number, BULK_BYTES), key="k")


async def remote_queue(world):
    queues = await queue_at(world, world.healthy)
    return lambda number: queues.publish("orders", body_of(number, 3_000), key="k")


async def distributed_queue(world):
    queues = await queue_at(world, world.healthy, [world.sender, world.healthy], partitions=2)
    return lambda number: queues.publish("orders", body_of(number), key="k")


async def producer(world):
    queues = await queue_at(world, world.healthy)

    async def run(task_status):
        async with queues.producer("orders", order="strict", items_max=3) as opened:
            task_status.started(opened)
            await trio.sleep_forever()

    opened = await world.nursery.start(run)
    return lambda number: opened.send(body_of(number), key="k")


async def session_push(world):
    served = []

    async def serve(session):
        served.append(session)
        await trio.sleep_forever()

    async def read(handle):
        async with world.slow.sessions.open(
            world.sender.peer_id, "orders", options=SessionOptions(items_max=4)
        ) as session:
            async for push in session:
                await handle(push.body)

    world.sender.sessions.serve("orders", serve, options=SessionOptions(items_max=4))
    await world.start_reader(read)
    return lambda number: served[-1].push(body_of(number))


CALLS = [
    reliable_publish,
    reliable_publish_to_other_peers,
    reliable_send,
    notify,
    plain_publish,
    plain_publish_to_own_node,
    own_queue,
    own_queue_full_of_bytes,
    remote_queue,
    distributed_queue,
    producer,
    session_push,
]


# Each of these ends some waits. It gets the cancel scopes of the waiting calls.


async def room(world, _waiting):
    world.is_free.set()


async def ended_reader(world, _waiting):
    world.end_reader()


async def timeout(_world, waiting):
    for delay_s, scope in enumerate(waiting[::2]):
        scope.deadline = trio.current_time() + delay_s / 4


async def cancellation(_world, waiting):
    for scope in waiting[::3]:
        scope.cancel()


async def reconnection(world, _waiting):
    for node in (world.slow, world.healthy):
        await world.sender.host.disconnect(node.peer_id)


ENDS = [room, ended_reader, timeout, cancellation, reconnection]
UNORDERED = [
    (plain_publish, reconnection),  # gossip brings what the old connection has lost, after newer messages
    (session_push, ended_reader),  # a new reader gets a new session
]


@asynccontextmanager
async def opened_world():
    async with open_nodes(3, limits=LIMITS) as nodes, trio.open_nursery() as nursery:
        yield World(nursery, nodes)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("set_up", "end_waits"), [each for each in product(CALLS, ENDS) if each not in UNORDERED])
async def test_calls_keep_their_order_while_they_wait(autojump_clock, monkeypatch, set_up, end_waits):
    monkeypatch.setattr("dep2p.node.queues.remote.publisher._PENDING_BYTES_MAX", 8_000)
    async with opened_world() as world:
        call, waiting, started = await set_up(world), {}, []

        async def make_call():
            started.append(number := len(started))
            with trio.CancelScope() as waiting[number], suppress(Dep2pError):
                await call(number)
            del waiting[number]

        async def keep_calling(count, pause_s):
            for _ in range(count):
                world.nursery.start_soon(make_call)
                await trio.sleep(pause_s)

        while len(waiting) < 10:
            assert len(started) < 200, "no call waits"
            await keep_calling(5, 0)
            await wait_all_tasks_blocked()
            await trio.sleep(0.02)
        await end_waits(world, list(waiting.values()))
        await keep_calling(5, 0)
        await keep_calling(10, 0.002)
        await keep_calling(13, 1)
        world.is_free.set()
        if end_waits is ended_reader:
            world.nursery.start_soon(world.read)
        await keep_calling(5, 0.001)
        await trio.sleep(5)
        await keep_calling(1, 10)
        assert not waiting and started[-1] in world.got
        assert world.got == sorted(world.got)
