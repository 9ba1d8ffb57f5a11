"""The places in which a command with a ``ttl_s`` of ten seconds can wait for longer.

Each says what else must come of it: the sender's receipt, the gap of the door's loop, and the other commands that run.
"""

from functools import partial

import trio

from dep2p import Lagged
from tests.simulation.deadlines.door import TTL_S

PLACES = {}


def place(*, receipt=None, gaps=0, others=(), **plan):
    def add(day):
        PLACES[day.__name__] = day, plan, (receipt, gaps, set(others))

    return add


async def watch(message):
    pass


async def notified(run, office, door):
    door.on_notify("door")(run.obey)
    await door.handlers_ready()
    await (await office.send(run.peers[1], "door", b"warm", reliable=True)).wait()


async def subscribed(run, office, number=1, **options):
    scope = await run.nursery.start(partial(run.loop, number, **options))
    await trio.sleep(5)
    await (await office.publish_reliably("door.front", b"warm")).wait()
    return scope


@place(receipt="expired")
async def outbox(run, office, door):
    await notified(run, office, door)
    await run.world.stop_node(1, kill=False)
    await run.send(office)
    await trio.sleep(30)
    await run.world.start_node(1)


@place(receipt="expired")
async def outbox_of_suspended_sender(run, office, door):
    await notified(run, office, door)
    await run.world.stop_node(1, kill=False)
    await run.send(office)
    await trio.sleep(1)
    run.world.suspend(3600)
    await run.world.start_node(1)


@place(receipt="expired")
async def socket_send(run, office, door):
    await notified(run, office, door)
    with run.world.network.cut([1]):
        await run.send(office)
        await trio.sleep(14)


@place(receipt="expired", gaps=1)
async def socket_publish(run, office, door):
    await subscribed(run, office)
    with run.world.network.cut([1]):
        await run.publish(office)
        await trio.sleep(14)


@place(receipt="expired", gaps=1)
async def socket_of_frozen_receiver(run, office, door):
    await subscribed(run, office)
    with run.world.frozen(1):
        await run.publish(office)
        await trio.sleep(14)


@place(receipt="expired", machines=3, hubs=1, topology="nat")
async def relay(run, office, door):
    async with run.client(2) as panel:
        await notified(run, panel, door)
        with run.world.frozen(0):
            await run.send(panel)
            await trio.sleep(14)
        await run.end()


@place(machines=3, hubs=1, topology="leaves")
async def holder(run, office, door):
    async with run.client(2) as panel:
        await subscribed(run, panel)
        await run.world.stop_node(1, kill=False)
        await trio.sleep(20)
        await run.publish(panel)
        await trio.sleep(1)
        await run.world.stop_node(2, kill=False)
        await trio.sleep(30)
        await run.world.start_node(1)
        run.sent = None


@place(machines=3, hubs=1, topology="leaves")
async def socket_to_holder(run, office, door):
    async with run.client(2) as panel:
        await subscribed(run, panel)
        await run.world.stop_node(1, kill=False)
        await trio.sleep(20)
        with run.world.network.cut([2]):
            await run.publish(panel)
            await trio.sleep(9)
        await trio.sleep(0.5)
        await run.world.stop_node(2, kill=True)
        await trio.sleep(5)
        await run.world.start_node(1)
        run.sent = None


@place(receipt="good", gaps=1, others={"slow"})
async def gossip(run, office, door):
    """The subscriber is no reader, since only the sender's own node is critical."""
    await run.nursery.start(run.loop, 1)
    office.on_message("door.>")(watch)
    await trio.sleep(5)
    await office.publish("door.front", b"slow")
    await run.publish(office, critical_peers=[run.peers[0]])


@place(receipt="expired", others={"slow"})
async def receive_buffer_send(run, office, door):
    await notified(run, office, door)
    await office.send(run.peers[1], "door", b"slow", reliable=True)
    await run.send(office)


@place(receipt="expired", others={"slow"}, machines=3)
async def client_slots_send(run, office, door):
    door.on_notify("door", concurrency=1)(run.obey)
    await door.handlers_ready()
    async with run.client(2) as panel:
        await panel.send(run.peers[1], "door", b"slow", reliable=True)
    await trio.sleep(1)
    await run.send(office)


@place(receipt="expired")
async def listen_loop(run, office, door):
    async with door.listen("door") as items:
        await run.send(office)
        await trio.sleep(30)
        with trio.move_on_after(5):
            async for item in items:
                await run.obey(item)


@place(receipt="expired", gaps=1, others={"slow", "next"})
async def client_buffer_loop(run, office, door):
    await subscribed(run, office)
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)
    await office.publish_reliably("door.front", b"next")


@place(receipt="expired", gaps=1, others={"slow"})
async def client_buffer_own_node(run, office, door):
    await subscribed(run, office, 0)
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)


@place(receipt="expired")
async def node_buffer_loop(run, office, door):
    async with run.world.node(1).subscribe("door.>") as items:
        await trio.sleep(5)
        await run.publish(office)
        await trio.sleep(30)
        with trio.move_on_after(5):
            async for item in items:
                if not isinstance(item, Lagged):
                    await run.obey(item)


@place(receipt="expired", others={"slow"})
async def handler_pool(run, office, door):
    door.on_message("door.>", concurrency=4, order_by="topic")(run.obey)
    await trio.sleep(5)
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)


@place(receipt="expired", gaps=1, others={"slow"})
async def control_link_of_frozen_machine(run, office, door):
    await subscribed(run, office)
    await office.publish_reliably("door.front", b"slow")
    await trio.sleep(38)
    await run.publish(office)
    await trio.sleep(1)
    run.world.suspend(3600)


@place(receipt="good", gaps=1)
async def seat_of_absent_program(run, office, door):
    scope = await subscribed(run, office)
    door.on_message("door.>")(watch)
    await trio.sleep(70)
    scope.cancel()
    await trio.sleep(2)
    await run.publish(office)
    await trio.sleep(30)
    await run.nursery.start(run.loop, 1)


@place(receipt="good", gaps=1, others={"slow"})
async def seat_across_daemon_restart(run, office, door):
    await subscribed(run, office)
    door.on_message("door.>")(watch)
    await trio.sleep(70)
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)
    await trio.sleep(2)
    await run.world.stop_node(1, kill=True)
    await trio.sleep(20)
    await run.world.start_node(1)


@place(receipt="good", gaps=1, others={"slow"})
async def seat_across_reboot(run, office, door):
    scope = await subscribed(run, office)
    door.on_message("door.>")(watch)
    await trio.sleep(70)
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)
    await trio.sleep(2)
    await run.world.stop_node(1, kill=True)
    scope.cancel()
    await trio.sleep(30)
    await run.world.start_node(1)
    await run.nursery.start(run.loop, 1)


@place(receipt="good", gaps=1)
async def seat_across_suspend(run, office, door):
    scope = await subscribed(run, office)
    door.on_message("door.>")(watch)
    await trio.sleep(70)
    scope.cancel()
    await trio.sleep(2)
    await run.publish(office)
    await trio.sleep(1)
    run.world.suspend(3600)
    await run.nursery.start(run.loop, 1)


@place(receipt="expired", gaps=1, others={"slow"})
async def group(run, office, door):
    await subscribed(run, office, group="doors")
    await office.publish_reliably("door.front", b"slow")
    await run.publish(office)


async def captured(run, office):
    await office.queues.of().create("archive", {"capture": "door.>"})
    await trio.sleep(5)


@place(receipt="good", gaps=1)
async def capture_durable_name(run, office, door):
    await captured(run, office)
    await run.publish(office)
    await trio.sleep(30)
    await run.nursery.start(partial(run.loop, 1, durable="door"))


@place(receipt="good")
async def capture_channel(run, office, door):
    await captured(run, office)
    await office.queues.of().create_channel("archive", "doors")
    await run.publish(office)
    await trio.sleep(30)
    async with door.queues.of().consumer("archive", "doors", run.obey):
        await trio.sleep(10)


@place(gaps=1)
async def capture_copy(run, office, door):
    await captured(run, office)
    await captured(run, door)
    await run.world.stop_node(1, kill=False)
    await run.publish(office, wait_for="any")
    await trio.sleep(30)
    await run.world.start_node(1)
    await trio.sleep(90)
    await run.world.stop_node(0, kill=False)
    run.sent = None
    await run.nursery.start(partial(run.loop, 1, durable="door"))


async def failing(run, office, door, seconds, **options):
    await captured(run, office)

    @door.on_message("door.>", durable="door", **options)
    async def obey(message):
        if run.now() < run.sent_s + seconds:
            raise OSError("the lock is jammed")
        await run.obey(message)

    await trio.sleep(5)
    await run.publish(office)
    await trio.sleep(seconds * 2)


@place(receipt="good")
async def handler_retries(run, office, door):
    await failing(run, office, door, 30)


@place(receipt="good")
async def set_aside(run, office, door):
    await failing(run, office, door, 100)


@place()
async def queue_ttl(run, office, door):
    await office.queues.of().create("jobs", {"ttl_s": TTL_S})
    await office.queues.of().create_channel("jobs", "doors")
    run.sent_s = run.now()
    await office.queues.of().publish("jobs", b"open")
    await trio.sleep(13)
    async with door.queues.of().consumer("jobs", "doors", run.obey):
        await trio.sleep(10)


@place(others={"slow"})
async def queue_ttl_prefetch(run, office, door):
    await office.queues.of().create("jobs", {"ttl_s": TTL_S})
    await office.queues.of().create_channel("jobs", "doors")
    await office.queues.of().publish("jobs", b"slow")
    run.sent_s = run.now()
    await office.queues.of().publish("jobs", b"open")
    async with door.queues.of().consumer("jobs", "doors", run.obey, concurrency=1):
        await trio.sleep(60)


@place(others={"b", "slow", "c", "a"})
async def queue_ttl_prefetch_warm(run, office, door):
    await office.queues.of().create("jobs", {"ttl_s": TTL_S})
    await office.queues.of().create_channel("jobs", "doors")
    async with door.queues.of().consumer("jobs", "doors", run.obey, concurrency=1):
        for body in (b"a", b"b", b"c", b"slow"):
            await office.queues.of().publish("jobs", body)
            await trio.sleep(0.1)
        run.sent_s = run.now()
        await office.queues.of().publish("jobs", b"open")
        await trio.sleep(60)


@place(others={"slow"})
async def queue_ttl_prefetch_loop(run, office, door):
    await office.queues.of().create("jobs", {"ttl_s": TTL_S})
    await office.queues.of().create_channel("jobs", "doors")
    await office.queues.of().publish("jobs", b"slow")
    run.sent_s = run.now()
    await office.queues.of().publish("jobs", b"open")
    async with door.queues.of().consume("jobs", "doors", max_in_flight=8) as jobs:
        with trio.move_on_after(60):
            async for job in jobs:
                await run.obey(job)
                await job.finish()


@place()
async def queue_ttl_retry(run, office, door):
    await office.queues.of().create("jobs", {"ttl_s": TTL_S})
    await office.queues.of().create_channel("jobs", "doors")
    run.sent_s = run.now()
    await office.queues.of().publish("jobs", b"open")

    async def obey(message):
        if run.now() < run.sent_s + 11:
            raise OSError("the lock is jammed")
        await run.obey(message)

    async with door.queues.of().consumer("jobs", "doors", obey):
        await trio.sleep(120)


@place(receipt="good")
async def outbox_job_in_queue(run, office, door):
    await door.queues.of().create("jobs")
    await door.queues.of().create_channel("jobs", "doors")
    await trio.sleep(5)
    run.sent_s = run.now()
    run.sent = [await office.queues.of().send("jobs", b"open", ttl_s=TTL_S)]
    await trio.sleep(30)
    async with door.queues.of().consumer("jobs", "doors", run.obey):
        await trio.sleep(10)


@place(receipt="good", options=("hub-listeners",))
async def mqtt_session_of_absent_device(run, office, door):
    raw = await run.device(1)
    await trio.sleep(5)
    await raw.stream.aclose()
    await run.publish(office)
    await trio.sleep(30)
    run.nursery.start_soon(run.read_device, await run.device(1, subscribes=False))


@place(options=("hub-listeners",))
async def mqtt_expiry_absent_device(run, office, door):
    raw = await run.device(1)
    await trio.sleep(5)
    await raw.stream.aclose()
    await run.device_publishes(0)
    await trio.sleep(30)
    run.nursery.start_soon(run.read_device, await run.device(1, subscribes=False))


@place(options=("hub-listeners",))
async def mqtt_expiry_dead_link(run, office, door):
    await run.device(1)
    await trio.sleep(5)
    await run.device_publishes(0)
    await trio.sleep(30)
    run.nursery.start_soon(run.read_device, await run.device(1, subscribes=False))


@place(gaps=1, others={"slow"}, options=("hub-listeners",))
async def mqtt_expiry_to_busy_program(run, office, door):
    await subscribed(run, office)
    await office.publish_reliably("door.front", b"slow")
    await run.device_publishes(0)


@place(gaps=1, options=("hub-listeners",))
async def mqtt_expiry_to_restarting_program(run, office, door):
    scope = await subscribed(run, office)
    await trio.sleep(70)
    scope.cancel()
    await trio.sleep(1)
    await run.device_publishes(0)
    await trio.sleep(30)
    await run.nursery.start(run.loop, 1)


@place(receipt="expired")
async def replay_all(run, office, door):
    await run.send(office)
    await run.world.skip(600, 10)
    door.on_notify("door")(run.obey)
    await door.handlers_ready()
    await office.outbox.replay()
