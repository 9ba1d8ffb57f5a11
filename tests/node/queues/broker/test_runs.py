"""Messages that travel together keep their own outcomes: joined publishes, and runs of deliveries."""

import contextlib
import logging
import random

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dep2p.errors import Dep2pError, MessageTooLargeError, QueueFullError, StoreError, StoreFullError
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.waiting_publishes import WaitingPublishes
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.memory import MemoryStore
from tests.node.queues.nodes import running_engine
from tests.protocols.queues.world import World, seqs


class PickyStore(MemoryStore):
    """Refuses two bodies."""

    largest_group = 0

    def check(self, batch: StoreBatch) -> None:
        bodies = [row.body for row in batch.appends]
        if b"full" in bodies:
            raise StoreFullError("no room")
        if b"bad" in bodies:
            error = StoreError("not this one")
            error.is_about_batch = True
            raise error

    def commit(self, batch: StoreBatch) -> None:
        self.check(batch)
        self.largest_group = max([self.largest_group, *batch.groups])
        super().commit(batch)


async def _at_once(engine: QueueEngine, bodies: list[bytes]) -> dict[bytes, type[Dep2pError]]:
    """Publish each body from its own task, check the ids, and return the refusals."""
    refused: dict[bytes, type[Dep2pError]] = {}

    async def publish(body: bytes) -> None:
        try:
            [(partition, seq)] = await engine.publish("", "jobs", [NewMessage(body)], timeout_s=0)
            assert [row.body for row in engine.store.get(partition, [seq])] == [body]
        except Dep2pError as error:
            refused[body] = type(error)

    async with trio.open_nursery() as nursery:
        for body in bodies:
            nursery.start_soon(publish, body)
    return refused


@pytest.mark.parametrize("partitions", [1, 3])
async def test_publishes_of_one_moment_are_joined_and_take_partitions_in_turn(partitions: int) -> None:
    async with running_engine(store := PickyStore()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(partitions=partitions))
        assert not await _at_once(engine, [b"%d" % n for n in range(600)])
        assert store.largest_group == 256
        assert {log.items for log in engine.registry.find("", "jobs").logs.values()} == {600 // partitions}


async def test_a_joined_publish_fails_alone(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    # Each try counts as a refusal, and a commit would retry the refused publish if its task has not woken yet.
    monkeypatch.setattr(WaitingPublishes, "admit_all", lambda _: None)
    async with running_engine(PickyStore()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(items_max=6, message_bytes_max=10))
        assert await _at_once(engine, [b"a", b"bad", b"b"]) == {b"bad": StoreError}
        assert await _at_once(engine, [b"c", bytes(11), b"d"]) == {bytes(11): MessageTooLargeError}
        assert list((await _at_once(engine, [b"e", b"f", b"g"])).values()) == [QueueFullError]
        queue = engine.registry.find("", "jobs")
        assert (queue.items, queue.counts["refused_full"], engine.statistics()["pending_items"]) == (6, 1, 0)


@pytest.mark.parametrize(
    ("options", "stored"), [(QueueOptions(message_bytes_max=1), b"abcd"), (QueueOptions(items_max=2), b"a--")]
)
async def test_a_refusal_among_joined_publishes_keeps_the_order_of_the_calls(
    options: QueueOptions, stored: bytes
) -> None:
    async with running_engine() as engine:
        await engine.create_queue("", "jobs", options)
        calls = [[b"a"], [b"--"], [b"b"], [b"c", b"d"]]

        async def publish() -> None:
            with contextlib.suppress(MessageTooLargeError, QueueFullError):
                await engine.publish("", "jobs", [NewMessage(body) for body in calls.pop(0)], timeout_s=0)

        async with trio.open_nursery() as nursery:
            for _ in calls:
                nursery.start_soon(publish)
        assert b"".join(row.body for row in engine.store.get(1, list(range(1, 9)))) == stored


async def test_a_cancelled_publish_is_not_overtaken_by_the_next_one_of_its_task() -> None:
    async with running_engine() as engine:
        await engine.create_queue("", "jobs")

        async def publish(name: bytes) -> None:
            with trio.move_on_after(0):
                await engine.publish("", "jobs", [NewMessage(name + b"1")])
            await engine.publish("", "jobs", [NewMessage(name + b"2")] * 2)

        async with trio.open_nursery() as nursery:
            for name in (b"a", b"b", b"c"):
                nursery.start_soon(publish, name)
        assert b"".join(row.body[1:] for row in engine.store.get(1, list(range(1, 10)))) == b"111222222"


async def test_channels_that_share_a_run_keep_their_own_deadlines_and_results(autojump_clock: MockClock) -> None:
    async with running_engine() as engine:
        await engine.create_queue("", "jobs")
        a, b, c, d = [
            await engine.subscribe("", "jobs", name, SubscribeOptions(max_in_flight=9), msg_timeout_s=timeout_s)
            for name, timeout_s in (("a", 10), ("b", 20), ("c", 20), ("d", 20))
        ]
        ids = await engine.publish("", "jobs", [NewMessage(b"x")] * 5)
        await wait_all_tasks_blocked()
        assert [each.deadline_s for each in await a.receive() + await b.receive()] == [10] * 5 + [20] * 5
        assert not a.finish(ids) and not c.finish(ids[1:2])
        assert [each.seq for each in await c.receive()] == [1, 3, 4, 5]
        assert c.finish(ids) == ids[1:2]
        assert [each.seq for each in await d.receive(1)] == [1]
        d.finish(ids[2:3])
        assert [each.seq for each in iter(d.receive_nowait, None)] == [2, 4, 5]
        assert [each.core.held_bytes for each in (a, b, c, d)] == [0, 5, 0, 4]


def _history(seed: int, *, one_by_one: bool) -> list[object]:
    rng, world = random.Random(seed), World()
    queue = world.create()
    channels = [world.channel(queue, name) for name in "ab"]
    takers = [world.consumer(channels[n % 2], rng.choice([3, 40]), bytes_max=rng.choice([60, 999])) for n in range(3)]
    seen: list[object] = []
    for _ in range(60):
        world.publish(queue, *[bytes(rng.randrange(9))] * rng.randint(1, 6), priority=int(rng.random() < 0.03))
        for taker in takers:
            seen.append([(each.message.seq, each.attempts) for each in taker.got])
            if taker.got and rng.random() < 0.05:
                taker.requeue(taker.got.pop())
            keep = rng.choice([0, 0, 0, 2])
            keys, taker.got[keep:] = [(1, seq) for seq in seqs(taker.got[keep:])], []
            for part in [[key] for key in keys] if one_by_one else [keys]:
                assert not taker.channel.finish(taker.core, part)
            world.sleep(0.01)
            seen += [taker.core.held_bytes, taker.channel.meter.sum_us, taker.channel.meter.total()]
        seen.append(repr(world.store.load_partition(1)))
    return seen


@pytest.mark.long_except("0", "1", "2")
@pytest.mark.parametrize("seed", range(12))
def test_runs_do_the_same_as_single_messages(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def never(*_arguments: object) -> int:
        return 0

    in_runs = _history(seed, one_by_one=False)
    monkeypatch.setattr(Channel, "_pass_through", never)
    monkeypatch.setattr(Channel, "_deliver_run", never)
    assert _history(seed, one_by_one=True) == in_runs


def test_only_brisk_consumers_get_long_runs_and_in_turn() -> None:
    world = World()
    queue = world.create()
    channel = world.channel(queue)
    takers = [world.consumer(channel, 500) for _ in range(2)]

    def parts(count: int) -> list[int]:
        world.publish(queue, *[b"x"] * count)
        return [len(taker.finish_all()) for taker in takers]

    assert parts(400) == [200, 200]
    world.sleep(0.11)
    assert sorted([parts(10), parts(10)]) == [[0, 10], [10, 0]]
    world.sleep(0.11)
    assert parts(10) == [5, 5]


async def test_a_disk_that_stays_full_is_one_line_of_the_log(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "dep2p.storage")
    async with running_engine(PickyStore()) as engine:
        await engine.create_queue("", "jobs")
        for number in range(3):
            assert await _at_once(engine, [b"full"]) and not await _at_once(engine, [b"small"])
            await trio.sleep(60)
            await engine.create_channel("", "jobs", f"c{number}")
        assert caplog.messages == ["no room"]
        await _at_once(engine, [b"x"])
        assert caplog.messages == ["no room", "the store is working again"]
