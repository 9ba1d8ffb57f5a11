"""A batch that dep2p makes for its user passes a queue that has room for only a part of it."""

from contextlib import asynccontextmanager, closing, nullcontext
from types import SimpleNamespace

import msgspec
import pytest
import trio

from dep2p import QueueFullError, QueueOptions
from dep2p.calls.queues.staged_rows import StagedRows, StageTarget
from tests.node.history.capture.clients_setup import two_clients
from tests.node.queues.nodes import exported, queue_sides

BODIES = [b"%02d" % number for number in range(18)]


@asynccontextmanager
async def crowded(where, limit=("items_max", 20)):
    """Yield queues whose ``jobs`` has room for 10 of 20 messages, and the bodies that its worker has got."""
    done = []

    async def work(message):
        done.append(message.body)

    async with queue_sides(2) if where == "node" else two_clients() as (broker, other):
        queues = broker.queues if where in ("own", "node") else other.queues.at(await broker.peer_id())
        await queues.create("jobs", dict([limit]), nodes=["self"] if where == "distributed" else [])
        async with queues.consumer("jobs", "workers", work, concurrency=1):
            await queues.publish_many("jobs", [b"zz"] * 10, delay_s=3_000)
            with trio.fail_after(120):
                yield queues, done
            await trio.sleep(5)


@pytest.mark.parametrize("limit", [("items_max", 20), ("bytes_max", 40)])
@pytest.mark.parametrize("where", ["own", "member", "distributed"])
async def test_a_stream_goes_in_by_parts(autojump_clock, where, limit):
    async def lines():
        for body in BODIES:
            yield body

    async with crowded(where, limit) as (queues, done):
        assert (await queues.publish_from("jobs", lines())).messages == len(BODIES)
    assert done == BODIES


@pytest.mark.parametrize("where", ["node", "member", "distributed"])
async def test_an_import_goes_in_by_parts(autojump_clock, where):
    async with crowded(where) as (queues, done):
        await queues.create("source")
        await queues.publish_many("source", BODIES)
        assert await queues.import_messages("jobs", await exported(queues, "source")) == len(BODIES)
    assert done == BODIES


@pytest.mark.parametrize("where", ["node", "member"])
async def test_a_producer_sends_a_keys_batch_by_parts(autojump_clock, where):
    async with crowded(where) as (queues, done):
        async with queues.producer("jobs") as producer:
            sent = [await producer.send(body, key="k") for body in BODIES]
        for each in sent:
            await each.wait()
    assert done == BODIES


@pytest.mark.parametrize("room", [2, 0])
async def test_a_producer_divides_a_batch_if_the_room_has_shrunk_and_still_gives_up_in_time(autojump_clock, room):
    async with crowded("node") as (queues, done), queues.producer("jobs") as producer:
        await (await producer.send(b"first")).wait()
        await queues.publish_many("jobs", [b"zz"] * (10 - room), delay_s=3_000)
        for each in [await producer.send(body, key="k") for body in BODIES[:6]]:
            with nullcontext() if room else pytest.raises(QueueFullError):
                await each.wait()
    assert done[1:] == (BODIES[:6] if room else [])


def test_staged_rows_go_in_by_parts_under_their_numbers():
    stored = []

    def publish(messages, publisher, _place):
        if len(messages) > 3:
            raise QueueFullError("full")
        stored.extend(enumerate((each.body for each in messages), publisher[1]))
        return messages

    answer = SimpleNamespace(number=0, shards=(), options=QueueOptions())
    commit = SimpleNamespace(tasks={"t": len(BODIES)}, publisher="00", after=0, by_value=False)
    with closing(StagedRows(None)) as rows:
        rows.add(SimpleNamespace(task="t", first=0, rows=msgspec.msgpack.encode([(0, b"", each) for each in BODIES])))
        list(rows.publish(commit, StageTarget("jobs", lambda _request: answer, None, publish)))
    assert stored == list(enumerate(BODIES, 1))


async def test_a_batch_of_the_user_stays_whole_and_says_why_it_waits(autojump_clock, caplog):
    async with crowded("node") as (queues, done):
        with pytest.raises(QueueFullError, match="full for a batch of 18 messages"):
            await queues.publish_many("jobs", BODIES, timeout_s=40)
    assert not done
    assert "Publish fewer together" in caplog.text
