"""Space and bounds follow what is unfinished, in every store. More seeds: DEP2P_TEST_SEEDS."""

import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from dep2p.errors import StoreError
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import StoreBatch
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.storage.sqlite.store import SqliteStore
from tests.protocols.queues.world import Taker, World
from tests.storage.conftest import Stores
from tests.storage.finished_messages_setup import in_all, sweep

_BODY_BYTES = 20


def stored(world: World, queue: Queue) -> list[bytes]:
    pages = [world.store.scan(each, 1, items_max=100_000, bytes_max=1 << 30) for each in queue.partition_ids]
    return [row.body for page in pages for row in page]


@in_all
def test_a_deferred_message_holds_only_its_own_place(stores: Stores) -> None:
    world = World(store=stores.opened())
    queue = world.create(items_max=100)
    taker = world.consumer(world.channel(queue), 100)
    world.publish(queue, b"reminder", delay_s=86_400)
    for _ in range(5):
        world.publish(queue, *[b"job"] * 99)
        assert len(taker.finish_all()) == 99
        assert (queue.items, queue.size_bytes) == (1, 8)
    sweep(world)
    assert stored(world, queue) == [b"reminder"]
    world.crash()
    queue = world.queue()
    assert (queue.items, queue.size_bytes, queue.kept_items) == (1, 8, 0)
    taker = world.consumer(queue.channel("work"))
    world.sleep(86_400)
    assert taker.finish_all() == [b"reminder"]
    record = world.store.load_partition(1)
    assert (record.trimmed, record.messages, record.bytes, record.gaps) == (496, 0, 0, [])


def test_the_file_does_not_grow_behind_a_message_in_flight(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "q", sync="never")
    store.open()
    world = World(store=store)
    world.registry.trace = None
    queue = world.create()
    taker = world.consumer(world.channel(queue), 501)
    world.publish(queue, b"slow")
    slow = taker.got.pop()
    for _ in range(30):
        world.publish(queue, *[bytes(1_000)] * 500)
        taker.finish_all()
    assert store.path.stat().st_size < 6_000_000
    assert (queue.items, queue.size_bytes) == (1, 4)
    taker.finish(slow)
    assert (queue.items, queue.kept_items, queue.kept_bytes) == (0, 0, 0)
    store.close()


@in_all
def test_retention_counts_from_the_finish_also_over_restarts(stores: Stores) -> None:
    world = World(store=stores.opened())
    queue = world.create(retention_s=640.0)
    taker = world.consumer(world.channel(queue))
    world.publish(queue, b"late", delay_s=500)
    world.publish(queue, b"early")
    taker.finish_all()
    sweep(world)
    sweep(world, 500)
    assert taker.finish_all() == [b"late"]
    sweep(world, 10)
    for after_s, left in ((120, [b"late", b"early"]), (20, [b"late"]), (490, [b"late"]), (20, [])):
        world.crash()
        queue = world.queue()
        sweep(world, after_s)
        assert (stored(world, queue), queue.items, queue.kept_items) == (left, 0, len(left))
    assert not [key for key in world.store.load() if key.startswith("finished/")]


@pytest.mark.parametrize("bound", [{"retention_items": 3}, {"retention_bytes": 8 + 9 + 10 + 6}])
def test_retention_keeps_the_newest_and_never_takes_an_unfinished_message(bound: dict[str, int]) -> None:
    world = World()
    queue = world.create("jobs", items_max=11, **bound)
    taker = world.consumer(world.channel(queue))
    world.publish(queue, b"", delay_s=500)
    for _ in range(2):
        world.publish(queue, *[bytes(size) for size in range(1, 11)])
        taker.finish_all()
    assert [len(body) for body in stored(world, queue)] == [0, 8, 9, 10]


class Walk:
    """Random steps beside a model: the messages that each channel has not finished."""

    def __init__(self, world: World, rng: Random, name: str, retention_items: int) -> None:
        self.world, self.rng, self.name, self.most = world, rng, name, retention_items
        self.queue = world.create(name, partitions=2, max_attempts=0, retention_items=retention_items)
        self.open: dict[str, set[bytes]] = {"a": set(), "b": set()}
        self.points: dict[bytes, tuple[int, int]] = {}
        self.takers: dict[str, Taker] = {}
        for each in self.open:
            world.channel(self.queue, each)
        self.crash()

    def crash(self) -> None:
        self.world.crash()
        self.queue = self.world.queue(self.name)
        self.takers = {each: self.world.consumer(self.queue.channel(each), 40, msg_timeout_s=1e6) for each in self.open}

    def publish(self) -> None:
        bodies = [self.rng.randbytes(_BODY_BYTES) for _ in range(self.rng.randint(1, 15))]
        made = self.world.publish(self.queue, *bodies, settle=False)
        self.world.commit()
        if self.rng.random() < 0.2:  # before the store hears of numbers that stayed unused
            self.crash()
        if made.error is None:
            self.points.update(zip(bodies, made.points(), strict=True))
            for each in self.open.values():
                each.update(bodies)

    def finish(self) -> None:
        for name, taker in self.takers.items():
            chosen = [each for each in taker.got if self.rng.random() < 0.6]
            for each in chosen:
                taker.got.remove(each)
                self.open[name].remove(each.message.body)
            assert not taker.finish(*chosen)

    def seek(self) -> None:
        name = self.rng.choice(list(self.open))
        floors = {log.id: self.rng.randint(log.trimmed, log.visible) for log in self.queue.logs.values()}
        there = stored(self.world, self.queue)
        self.open[name] = {body for body in there if self.points[body][1] > floors[self.points[body][0]]}
        batch = StoreBatch()
        apply = QueueChanges(self.world.registry, self.queue, batch).seek(name, floors)
        self.world.store.commit(batch)
        self.takers[name].got.clear()
        self.rng.choice([apply, self.crash])()

    def sweep(self) -> None:
        sweep(self.world)
        assert self.queue.kept_items <= self.most

    def step(self) -> None:
        steps: list[Callable[[], None]] = [self.publish, self.finish, self.sweep, self.seek, self.crash]
        self.world.fail_next = StoreError("the disk is ill") if self.rng.random() < 0.2 else None
        self.rng.choices(steps, [5, 5, 3, 1, 1])[0]()
        self.world.settle()
        unfinished, there = self.open["a"] | self.open["b"], stored(self.world, self.queue)
        assert unfinished <= set(there)
        assert (self.queue.items, self.queue.size_bytes) == (len(unfinished), len(unfinished) * _BODY_BYTES)
        assert self.queue.kept_bytes == (len(there) - len(unfinished)) * _BODY_BYTES
        for name, taker in self.takers.items():
            assert len(taker.got) == min(40, len(self.open[name]))


@pytest.mark.long_except("25-sqlite")
@in_all
@pytest.mark.parametrize("retention_items", [0, 25])
def test_counts_and_content_agree_with_a_model_over_seeks_failures_and_crashes(
    stores: Stores, retention_items: int
) -> None:
    store = stores.opened()
    for seed in range(int(os.environ.get("DEP2P_TEST_SEEDS", "20" if stores.kind == "memory" else "2"))):
        walk = Walk(World(store=store), Random(seed), f"seed{seed}", retention_items)
        for _ in range(60):
            walk.step()
        walk.world.registry.delete(walk.queue)
        walk.world.settle()
