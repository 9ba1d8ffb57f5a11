"""Every pattern between daemons of two releases, in both directions, with removals and rotations in between.

`test_mixed_realm.py` runs it with the client of the previous release, so it uses only the API of that release. Its
arguments are the data directories of five daemons: old, new, old, new and a leaf. It prints each step that has passed.
"""

import sys
from contextlib import AsyncExitStack, suppress

import anyio

import dep2p
from dep2p.client import Client
from dep2p.protocols.rights.roles import Role

WAIT_S = 60


async def until(condition):
    while True:
        with suppress(dep2p.Dep2pError):
            if await condition():
                return
        await anyio.sleep(0.05)


async def requests(server, caller, peer, name):
    @server.on_request(name, group="workers", version="1.0")
    async def upper(request):
        return request.body.upper() + request.headers.get("end", "").encode()

    async def is_offered():
        return name in await caller.offered_services()

    await server.handlers_ready()
    assert await caller.request(peer, name, b"a", headers={"end": "!"}, idempotent=True) == b"A!"
    await until(is_offered)
    assert await caller.request_any(name, b"b", group="workers") == b"B"


async def notifies(server, caller, peer, name):
    async with server.listen(name) as news:
        await caller.notify(peer, name, b"one", headers={"n": 1})
        first = await anext(news)
        assert (first.body, dict(first.headers)) == (b"one", {"n": 1})


async def reliable(server, caller, peer, name):
    taken = []

    @server.on_notify(name)
    async def take(notification):
        taken.append(notification.body)

    await server.handlers_ready()
    await (await caller.send(peer, name, b"7", reliable=True)).wait()
    assert taken == [b"7"]


async def topics(server, caller, peer, name):
    async with await caller.join(name) as topic, server.subscribe(name) as messages:

        async def answer():
            await (await anext(messages)).reply(b"3")

        await until(topic.peers)
        await topic.publish(b"12", headers={"unit": "kg"})
        message = await anext(messages)
        assert (message.body, dict(message.headers)) == (b"12", {"unit": "kg"})
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(answer)
            async with caller.gather(name, b"?", quorum=1, timeout_s=WAIT_S) as answers:
                assert [(each.peer, each.body) async for each in answers] == [(peer, b"3")]


async def wildcards(server, caller, peer, name):
    async with server.subscribe(f"{name}.*.temp") as messages:
        await until(lambda: caller.publish(f"{name}.0.temp", b"0"))
        assert (await anext(messages)).body == b"0"
        for device in ("1", "2", "3"):
            await caller.publish(f"{name}.{device}.temp", device.encode())
            message = await anext(messages)
            assert (message.topic, message.body) == (f"{name}.{device}.temp", device.encode())


async def streams(server, caller, peer, name):
    @server.on_stream(name)
    async def prefix(stream):
        async for item in stream:
            await stream.send(stream.body + item)
        await stream.send_eof()

    await server.handlers_ready()
    async with caller.stream(peer, name, body=b">") as stream:
        await stream.send(b"a")
        await stream.send_eof()
        assert [item async for item in stream] == [b">a"]


async def sessions(server, caller, peer, name):
    async def feed(session):
        await session.push(session.body)
        await session.wait_closed()

    async def double(request):
        return request.body * 2

    server.sessions.serve(name, feed, on_request=double)
    await server.handlers_ready()
    async with caller.sessions.open(peer, name, body=b"first") as session:
        assert (await session.receive()).body == b"first"
        assert await session.request(b"x") == b"xx"


async def queues(server, caller, peer, name):
    there = caller.queues.at(peer)
    await there.create(name, {"max_attempts": 3, "retention_items": 10})
    await there.create_channel(name, "workers")
    await there.publish(name, b"a", key="k", headers={"h": 1})
    await there.publish_many(name, [b"b"])
    late = await there.publish(name, b"late", delay_s=3600)
    async with there.consume(name, "workers", max_in_flight=2, count=2) as messages:
        one, two = await anext(messages), await anext(messages)
        assert (one.body, one.key, dict(one.headers)) == (b"a", "k", {"h": 1})
        await two.reject("never")
        await one.finish(durable=True)
    await until(lambda: there.dead_letters(name, "workers"))
    assert await there.replay_all(name, "workers") == 1
    simple = there.simple_consumer(name, "workers")
    (received,) = await simple.receive(count=1, wait_s=20)
    await simple.ack(received)
    assert (received.body, (await there.info(name)).options.max_attempts) == (b"b", 3)
    assert await there.cancel_deferred(name, [late]) == 1
    assert (await there.publish_once(name, b"o", "1")).id == (await there.publish_once(name, b"o", "1")).id
    await there.set_limits(name, dep2p.QueueLimits(member_publish_per_s=100))
    await there.set_schedule(name, "yearly", dep2p.Timing(cron="0 8 29 2 *"), b"go")
    assert [each.name for each in await there.schedules(name)] == ["yearly"]
    assert await there.stats(name)
    await there.pause(name, "workers")
    await there.delete(name)


async def distributed_queues(server, caller, peer, name):
    orders = await caller.queues.of("firm").create(name, {"partitions": 2, "order": "strict"}, nodes=["self", peer])
    sent, handled, done = {key: [b"1", b"2"] for key in "abcdefgh"}, {}, anyio.Event()

    async def handle(message):
        handled.setdefault(message.key, []).append(message.body)
        if handled == sent:
            done.set()

    async with orders.consumer("billing", handle, mode="fifo"), orders.producer(order="strict") as producer:
        for key, bodies in sent.items():
            for body in bodies:
                await producer.publish(body, key=key)
        await done.wait()
    await caller.queues.of("firm").delete(name)
    assert not [each for each in await server.queues.of("firm").listing() if each.name.startswith(f"{name}.")]


async def fields(server, caller, peer, name):
    async def is_seen():
        return any(each.peer == peer and each.fields.get("step") == name for each in await caller.members())

    await server.set_fields({"step": name})
    await until(is_seen)


PATTERNS = (requests, fields, notifies, reliable, topics, wildcards, streams, sessions, queues, distributed_queues)
WITH_A_LEAF = (topics, wildcards, notifies, reliable, streams, sessions, queues, requests)
AFTER_A_NEW_KEY = (notifies, topics)


async def step(name, function, *arguments):
    try:
        with anyio.fail_after(WAIT_S):
            await function(*arguments)
    except Exception as error:
        error.add_note(f"in the step {name}")
        raise
    print(name, flush=True)


async def both_ways(patterns, old, new, stage):
    for pattern in patterns:
        for server, caller, side in ((old, new, "old"), (new, old, "new")):
            name = f"{stage}-{pattern.__name__}-at-{side}"
            await step(name, pattern, server, caller, await server.peer_id(), name)


async def join(admin, guest):
    async def is_in():
        return any(each.peer == peer and each.state == "up" for each in await guest.members())

    peer = await admin.peer_id()
    await guest.join_realm(dep2p.Realm.from_invite(await admin.governance().invite()).realm)
    await until(is_in)


async def agree(one, other):
    async def are_equal():
        first, second = await one.governance().ledger(), await other.governance().ledger()
        return first.epoch == second.epoch and len(first.removals) == len(second.removals)

    await until(are_equal)


async def remove(admin, witness, leaver):
    peer = await leaver.peer_id()
    await admin.governance().remove(peer, reason="left")
    await agree(admin, witness)
    assert peer in [each.peer for each in (await witness.governance().ledger()).removals]
    try:
        await leaver.request(await witness.peer_id(), "first-requests-at-old", b"", timeout_s=3)
    except dep2p.NotMemberError, dep2p.PeerNotFoundError, dep2p.RequestTimeoutError, dep2p.StreamClosedError:
        return
    raise AssertionError("a removed member got an answer")


async def rotate(admin, witness):
    before = (await witness.governance().ledger()).epoch
    await admin.governance().rotate()
    await agree(admin, witness)
    assert (await witness.governance().ledger()).epoch != before


async def main(folders):
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client.open(data_dir=folder)) for folder in folders]
        old, new, old_guest, new_guest, leaf = clients
        for client in clients:
            await step("start", until, client.healthy)
        authority = dep2p.Identity.generate()
        await old.join_realm(dep2p.Realm.governed("firm", admin=await old.peer_id(), authority=authority))
        await step("old-invites-new", join, old, new)
        await old.governance().admit(await new.peer_id(), dep2p.MemberTerms(role=Role.ADMIN), authority=authority)
        await step("new-becomes-admin", until, new.governance().invite)
        await step("new-invites-old", join, new, old_guest)
        await step("old-invites-new", join, old, new_guest)
        await both_ways(PATTERNS, old, new, "first")
        await step("new-invites-leaf", join, new, leaf)
        await both_ways(WITH_A_LEAF, old, leaf, "leaf")
        await step("new-removes-old", remove, new, old, old_guest)
        await step("old-removes-new", remove, old, new, new_guest)
        for admin, witness, stage in ((new, old, "new-rotates"), (old, new, "old-rotates")):
            await step(stage, rotate, admin, witness)
            await both_ways(AFTER_A_NEW_KEY, old, new, stage)
        await both_ways(AFTER_A_NEW_KEY, old, leaf, "leaf-after-rotations")
    print("client", dep2p.__file__)


if __name__ == "__main__":
    anyio.run(main, sys.argv[1:])
