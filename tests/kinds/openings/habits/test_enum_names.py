"""A member of a str enum means its value: one side of each row uses the member, and the other side plain text."""

from contextlib import asynccontextmanager
from enum import Enum

import pytest
import trio

from dep2p import Identity, Node, QueueOptions, Realm, SealedNames, Timing
from dep2p.testing import MemoryNetwork, open_nodes


class Event(str, Enum):  # noqa: UP042  (a StrEnum formats as its value, and would hide the fault)
    PAID = "paid"
    PAUSE = "pause"


async def requests(program, me, mine, theirs):
    async def answer(request):
        return request.headers["paid"]

    await (await program.on_request(mine, group=mine, version=mine, schema=mine, metadata={mine: mine}))(answer)
    await program.handlers_ready()
    headers = {theirs: theirs}
    assert await program.request(me, theirs, b"", headers=headers) == b"paid"
    assert await program.request_any(theirs, b"", group=theirs, version=theirs, headers=headers) == b"paid"
    assert await program.broadcast_request(theirs, b"", peers=[me], headers=headers) == {me: b"paid"}
    assert len(await program.service_info(theirs)) == 1


async def notifications(program, me, mine, theirs):
    async with program.listen(mine) as arriving:
        await program.notify(me, theirs, b"", headers={theirs: theirs})
        assert (await anext(arriving)).headers == {"paid": "paid"}


async def reliable_messages(program, me, mine, theirs):
    got = []

    async def take(message):
        got.append(message.headers)

    await (await program.on_notify(mine))(take)
    await program.handlers_ready()
    await (await program.send(me, theirs, b"", reliable=True, headers={theirs: theirs})).wait()
    assert got == [{"paid": "paid"}]


async def streams(program, me, mine, theirs):
    async def serve(stream):
        await stream.send(stream.headers["paid"].encode())

    await (await program.on_stream(mine))(serve)
    await program.handlers_ready()
    async with program.stream(me, theirs, headers={theirs: theirs}) as stream:
        assert await stream.receive() == b"paid"


async def sessions(program, me, mine, theirs):
    async def serve(session):
        await session.push(b"1")

    await program.sessions.serve(mine, serve)
    await program.handlers_ready()
    async with program.sessions.open(me, theirs) as session:
        assert (await session.receive()).body == b"1"


async def topics(program, me, mine, theirs):
    async with program.subscribe(mine, on_full=Event.PAUSE) as messages:
        for publish in (program.publish, program.publish_reliably):
            await publish(theirs, b"", headers={theirs: theirs})
            assert (await anext(messages)).headers == {"paid": "paid"}


async def retained_values(program, me, mine, theirs):
    await program.publish(theirs, b"1", retain=True)
    assert [each.body for each in await program.retained(mine)] == [b"1"]


async def history(program, me, mine, theirs):
    await (await program.queues.of()).create(theirs, QueueOptions(capture=theirs, retention_s=600))
    await trio.sleep(5)
    await program.publish(theirs, b"1")
    async with program.subscribe(mine, since_s=60) as messages:
        assert (await anext(messages)).body == b"1"


async def queues(program, me, mine, theirs):
    shared = await program.queues.of()
    await shared.create(theirs)
    await shared.create_channel(theirs, theirs)
    await shared.publish(theirs, b"1", key=theirs, tags=[theirs], headers={theirs: theirs})
    async with (await program.queues.find(mine)).consume(mine, mine) as messages:
        job = await anext(messages)
        assert (job.key, job.tags, job.headers) == ("paid", ("paid",), {"paid": "paid"})
        await job.release()
    assert len(await shared.peek(mine, mine)) == 1
    assert len((await shared.info(mine)).channels) == 1
    await shared.delete(mine)


async def distributed_queues(program, me, mine, theirs):
    shared, (other,) = await program.queues.of(), await program.members()
    await shared.create(theirs, QueueOptions(partitions=2), nodes=["self", other.peer])
    assert "Event" not in repr((await shared.info(mine)).shards)


ROWS = [
    requests,
    notifications,
    reliable_messages,
    streams,
    sessions,
    topics,
    retained_values,
    history,
    queues,
    distributed_queues,
]


@pytest.mark.parametrize("names", [(Event.PAID, "paid"), ("paid", Event.PAID)], ids=["receiver", "sender"])
@pytest.mark.parametrize("row", ROWS)
def test_a_member_means_its_value(play, row, names):
    play(lambda world: row(world.program, world.me, *names))


async def test_a_sealed_job_opens_under_the_value(autojump_clock):
    async with open_nodes(1, sealed=SealedNames(queues=[Event.PAID])) as (node,):
        shared = node.queues.of()
        await (await shared.create(Event.PAID)).publish(b"1")
        with trio.fail_after(60):
            async with shared.consume("paid", "workers") as messages:
                assert (await anext(messages)).body == b"1"


async def test_what_an_older_node_sealed_for_the_member_still_opens(autojump_clock):
    async with open_nodes(1, sealed=SealedNames(queues=[">"])) as (node,):
        sealer = node.joined_realms()[0].membership.sealer
        stored = [sealer.outgoing("queue", "Event.PAID", b"old"), sealer.outgoing("queue", "paid", b"new")]
        assert sealer.open_all("queue", Event.PAID, stored) == [b"old", b"new"]


async def test_a_queue_keeps_its_name_access_and_schedule_over_restarts(autojump_clock, tmp_path):
    realm, identity = Realm.generate("team"), Identity.generate()

    @asynccontextmanager
    async def started():
        async with Node.open(realm, data_dir=tmp_path, identity=identity, host=MemoryNetwork().host(identity)) as node:
            yield node.queues.of()

    async with started() as shared:
        await shared.create(Event.PAID, access={"consume": [identity.peer_id]})
        await shared.set_schedule(Event.PAID, Event.PAID, Timing(every_s=3_600), b"")
        access = (await shared.info("paid")).access
    async with started() as shared:
        assert (await shared.info("paid")).access == access
        assert [each.name for each in await shared.schedules("paid")] == ["paid"]
        await shared.delete(Event.PAID)
    async with started() as shared:
        assert not await shared.listing()
