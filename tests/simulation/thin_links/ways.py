"""The rows of the matrix: each way in which the product moves stored or bulk data. Give each new way a row.

A way prepares its backlog, calls ``meet``, and returns when all has arrived. Options have their defaults, except that a
timeout or time to live which the program can choose is a day.
"""

# ruff: noqa: ASYNC110, ASYNC240  (virtual time)

import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from dep2p import Dep2pError, Identity, InviteTerms, Realm, RejectMessage
from dep2p.protocols.netcheck.state import NetworkState, RelayService
from tests.daemon.mqtt.world import PERSISTENT, Site
from tests.node.realm.crowd import SERVER, Crowd, identities
from tests.simulation.thin_links.world import each_of

DAY_S = 86_400.0
MEMBERS = 1_000
WAYS = {}


class Way(NamedTuple):
    run: Callable
    direction: str
    """``up``: the data leaves the far machine."""
    is_sized: bool
    """Whether it moves the cell's messages, and not data of its own."""
    times_max: float
    """How often the payload may cross. It is more where two paths carry it, or its size is an estimate."""


def way(direction, is_sized=True, times_max=1.6):
    def add(run):
        WAYS[run.__name__] = Way(run, direction, is_sized, times_max)
        return run

    return add


async def listen(world, client, topic="t", **options):
    client.on_message(topic, **options)(world.note)
    await client.handlers_ready()


@way("up")
async def send(world, data):
    await world.pair()
    world.near.on_notify("t")(world.note)
    await world.near.handlers_ready()
    await world.part()
    await each_of(data, lambda body: world.far.send(world.near_id, "t", body, reliable=True, ttl_s=DAY_S))
    await world.meet()
    await world.until(len(data))


async def backlog(world, author, reader, data):
    await listen(world, reader)
    await trio.sleep(5)
    await (await author.publish_reliably("t", b"first")).wait()
    await world.part()
    world.got.clear()
    await each_of(data, lambda body: author.publish_reliably("t", body, ttl_s=DAY_S))
    await world.meet()
    await world.until(len(data))


@way("up")
async def publish(world, data):
    await world.pair()
    await backlog(world, world.far, world.near, data)


async def invited(world):
    return Realm.from_invite(await world.near.governance().invite(InviteTerms(), [world.hosts[world.near].addr])).realm


async def with_hub(world):
    """Return a third member. `near` is a hub, and `far` its leaf."""
    identity = Identity.generate()
    world.near = await world.add(
        Realm.governed("team", admin=identity.peer_id, authority=Identity.generate()), identity
    )
    world.hosts[world.near].network_said = NetworkState(service=RelayService(True, "members", 0, 0, 0, 0))
    third, world.far = await world.add(await invited(world)), await world.add(await invited(world), leaf=True)
    world.near_id, world.far_id = identity.peer_id, world.hosts[world.far].peer_id
    await trio.sleep(20)
    return third


@way("up")
async def through_holder(world, data):
    third = await with_hub(world)
    await backlog(world, world.far, third, data)


@way("down", times_max=3.2)
async def leaf_backlog(world, data):
    await backlog(world, await with_hub(world), world.far, data)


async def mqtt_sites(world):
    await world.pair()
    sites = []
    for client in world.near, world.far:
        sites.append(await world.enter(Site(world.nodes[client]).running()))
    await trio.sleep(5)
    return sites


async def mqtt(world, data, retain=False, group=""):
    near, far = await mqtt_sites(world)
    reader, writer = await near.subscriber(f"{group}t/+", "reader", **PERSISTENT), await far.connect()
    await world.part()
    for number, body in enumerate(data):
        await writer.publish(f"t/{number * retain}", body, 1, retain=retain)
    await world.meet()
    while len(set(world.got)) < len(data):
        world.got += [each[:8] for each in await reader.payloads(wait_s=3)]


@way("up")
async def mqtt_qos1(world, data):
    await mqtt(world, data)


@way("up")
async def mqtt_shared(world, data):
    await mqtt(world, data, group="$share/workers/")


@way("up", times_max=3.2)
async def mqtt_retained(world, data):
    await mqtt(world, data, retain=True)


async def captured(world, data, author, copies, reader=None):
    for client in copies:
        await client.queues.of().create("history", {"capture": "t"})
    if reader:
        await listen(world, reader, durable="reader")
    await world.part()
    await each_of(data, lambda body: author.publish_reliably("t", body, wait_for=1))
    await trio.sleep(400)  # past the time to live: only the capture has them now
    await world.meet()


@way("up")
async def capture_copy(world, data):
    await world.pair()
    await captured(world, data, world.far, (world.near, world.far), world.near)
    await world.until(len(data))


@way("down")
async def durable_reader(world, data):
    await world.pair()
    await captured(world, data, world.near, (world.near,), world.far)
    await world.until(len(data))


@way("down")
async def plain_reader(world, data):
    await world.pair()
    await captured(world, data, world.near, (world.near,))
    await listen(world, world.far, since_s=DAY_S)
    await world.until(len(data))


def retain(client):
    return lambda body: client.publish(f"t.{int(body[:8])}", body, retain=True)


@way("down")
async def retained_read(world, data):
    await world.pair(leaf=True)
    await world.part()
    await each_of(data, retain(world.near))
    await world.meet()
    world.got += [each.body[:8] for each in await world.far.retained("t.>")]


@way("down", times_max=3.2)
async def retained_copy(world, data):
    await world.pair()
    await listen(world, world.far, "t.>", retained=True)
    await retain(world.near)(b"99999999")
    await world.part()
    world.got.clear()
    await each_of(data, retain(world.near))
    await world.meet()
    await world.until(len(data))


@way("up", times_max=3.2)
async def retained_write(world, data):
    await world.pair(leaf=True)
    await world.meet()
    await each_of(data, retain(world.far))
    while len(world.got) < len(data):
        await trio.sleep(10)
        world.got = [each.body[:8] for each in await world.near.retained("t.>")]


async def queue(world, data=(), **options):
    """Return the queues of `near`, as `far` addresses them."""
    await world.pair()
    await world.near.queues.of().create("q", **options)
    await world.near.queues.of().create_channel("q", "c")
    await each_of(data, lambda body: world.near.queues.of().publish("q", body))
    return world.far.queues.at(world.near_id)


async def drain(world, queues, count):
    async with queues.consume("q", "c") as messages:
        async for message in messages:
            await world.note(message)
            await message.finish()
            if len(set(world.got)) == count:
                return


@way("up")
async def queue_publish(world, data):
    queues = await queue(world)
    await world.meet()
    await each_of(data, lambda body: queues.publish("q", body, timeout_s=DAY_S))
    await drain(world, world.near.queues.of(), len(data))


@way("up")
async def queue_producer(world, data):
    queues = await queue(world)
    await world.meet()
    async with queues.producer("q", send_timeout_s=DAY_S) as producer:
        await each_of(data, producer.publish)
    await drain(world, world.near.queues.of(), len(data))


@way("up")
async def queue_send(world, data):
    await queue(world)
    await world.part()
    await each_of(data, lambda body: world.far.queues.of().send("q", body, host=world.near_id, ttl_s=DAY_S))
    await world.meet()
    await drain(world, world.near.queues.of(), len(data))


@way("down")
async def queue_consume(world, data):
    queues = await queue(world, data)
    await world.meet()
    await drain(world, queues, len(data))


@way("down")
async def queue_worker(world, data):
    queues = await queue(world, data)
    await world.meet()
    async with queues.consumer("q", "c", world.note):
        await world.until(len(data))


async def poll(world, queues, count):
    poller = queues.simple_consumer("q", "c")
    while len(set(world.got)) < count:
        messages = await poller.receive(invisible_s=900)
        for message in messages:
            await world.note(message)
        await each_of(messages[:8], poller.ack)
        await each_of(messages[8:], poller.ack)


@way("down")
async def queue_receive(world, data):
    queues = await queue(world, data)
    await world.meet()
    await poll(world, queues, len(data))


@way("down")
async def queue_peek(world, data):
    queues = await queue(world, data)
    await world.meet()
    assert await queues.peek("q", count=100)
    world.is_partial = True


@way("down")
async def queue_export(world, data):
    queues = await queue(world, data)
    await world.meet()
    async with queues.export("q") as messages:
        async for message in messages:
            await world.note(message)


@way("down")
async def dead_letters(world, data):
    queues = await queue(world, data)

    async def reject(message):
        await world.note(message)
        raise RejectMessage("no")

    async with world.near.queues.of().consumer("q", "c", reject):
        await world.until(len(data))
    await world.meet()
    assert await queues.dead_letters("q", "c")
    world.is_partial = True


async def shards(world, data):
    """The controller is `near`, and its one partition is on `far`."""
    await world.pair()
    await world.near.queues.of().create("q", {"partitions": 1}, nodes=[world.far_id])
    await world.near.queues.of().create_channel("q", "c")
    await each_of(data, lambda body: world.near.queues.of().publish("q", body))
    await world.meet()
    return world.near.queues.of()


@way("up")
async def shard_consume(world, data):
    await drain(world, await shards(world, data), len(data))


@way("up")
async def shard_receive(world, data):
    await poll(world, await shards(world, data), len(data))


@way("up")
async def shard_move(world, data):
    queues = await shards(world, data)
    await queues.move("q", 1, world.near_id)
    while (partition := (await queues.route("q")).partitions[0]).moving or partition.node != world.near_id:
        await trio.sleep(10)
    await drain(world, queues, len(data))


@way("down")
async def session(world, data):
    async def feed(session):
        for body in data:
            await session.push(body)

    await world.pair()
    world.near.sessions.serve("t", feed)
    await world.near.handlers_ready()
    await world.meet()
    async with world.far.sessions.open(world.near_id, "t") as pushes:
        async for push in pushes:
            await world.note(push)


@way("up")
async def stream(world, data):
    async def take(stream):
        async for item in stream:
            world.got.append(item[:8])

    await world.pair()
    world.near.on_stream("t")(take)
    await world.near.handlers_ready()
    await world.meet()
    async with world.far.stream(world.near_id, "t") as stream:
        for body in data:
            await stream.send(body)
        await stream.send_eof()
        await world.until(len(data))


@way("up")
async def file(world, data):
    await world.pair()
    path = Path(world.folder(), "file")
    path.write_bytes(b"".join(data))
    async with world.near.receive_files(world.folder()) as files:
        await world.meet()
        await world.far.send_file(world.near_id, path)
        assert (await anext(files)).path.read_bytes() == path.read_bytes()
    world.is_partial = True


@way("up")
async def folder(world, data):
    await world.pair()
    path = Path(world.folder(), "scans")
    for number, body in enumerate(data):
        (path / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (path / str(number // 100) / f"{number}.png").write_bytes(body)
    async with world.near.receive_files(world.folder()) as files:
        await world.meet()
        await world.far.send_file(world.near_id, path)
        world.got += [(await anext(files)).path.read_bytes()[:8] for _ in data]


@way("up", is_sized=False)
async def trace(world, _):
    await world.pair()
    await world.far.tracer.start()
    await listen(world, world.near)
    await trio.sleep(5)
    for _ in range(150):
        await each_of(range(100), lambda number: world.far.publish("t", b"%d" % number))
    await world.far.tracer.stop()
    await world.meet()
    (member,) = [
        each for each in await world.near.tracer.collect(world.folder(), once=True) if each.member.peer == world.far_id
    ]
    world.size_bytes, world.is_partial = member.size_bytes or world.size_bytes, True
    assert member.events > 15_000, member.member.detail


@way("down", is_sized=False, times_max=3.2)
async def readers_table(world, _):
    await world.pair()
    await world.part()
    topics = [f"device.{random.Random(number).randbytes(100).hex()}" for number in range(1_000)]
    for topic in topics:
        await world.enter(world.near.subscribe(topic))
    await listen(world, world.near)
    await world.meet()
    world.size_bytes, world.is_partial = sum(map(len, topics)), True
    for topic in topics[0], topics[-1], "t":
        while True:
            with suppress(Dep2pError):
                await world.far.publish_reliably(topic, b"00000000", ttl_s=DAY_S)
                break
            await trio.sleep(5)
    await world.until(1)


@way("down", is_sized=False)
async def member_table(world, _):
    crowd, far = Crowd(Path(world.folder()), world.realm), Identity.generate()
    crowd.store("near", identities(MEMBERS), SERVER)
    world.near = await world.add(data_dir=crowd.root / "near")
    await trio.sleep(10)
    world.near_id, world.far_id, world.began_s = world.hosts[world.near].peer_id, far.peer_id, trio.current_time()
    world.network.far, world.network.thin = far.peer_id, world.link
    world.far = await world.add(identity=far)
    world.size_bytes, world.is_partial = crowd.records_path("near").stat().st_size, True
    while len(world.nodes[world.far].members()) < MEMBERS:
        await trio.sleep(10)


@way("down", is_sized=False)
async def ledger(world, _):
    identity, far = Identity.generate(), Identity.generate()
    crowd = Crowd(Path(world.folder()))
    crowd.identities["near"] = identity
    await crowd.govern("near", identities(MEMBERS))
    world.near = await world.add(crowd.realm, identity, data_dir=crowd.root / "near")
    world.realm = await invited(world)
    world.near_id, world.far_id, world.began_s = identity.peer_id, far.peer_id, trio.current_time()
    world.network.far, world.network.thin = far.peer_id, world.link
    world.far = await world.add(identity=far)
    world.size_bytes, world.is_partial = MEMBERS * 300, True
    while True:
        with suppress(Dep2pError):
            if len((await world.far.governance().ledger()).members) >= MEMBERS + 2:
                return
        await trio.sleep(10)
