"""A dedup id is in the store exactly when its message is."""

import pytest

from dep2p.errors import QueueFullError, StoreError
from dep2p.protocols.queues.names import ALREADY
from tests.protocols.queues.world import World
from tests.storage.conftest import Stores
from tests.storage.finished_messages_setup import in_all, sweep


@in_all
def test_an_id_outlives_its_owner_and_leaves_nothing_after_the_window(stores: Stores) -> None:
    world = World(store=stores.opened())
    queue = world.create(items_max=1)
    world.fail_next = StoreError("the disk is ill")
    assert world.publish(queue, b"refused", dedup_id="a").error is not None
    world.doubt_next = True
    world.publish(queue, b"taken", dedup_id="a", settle=False)
    world.commit()
    with pytest.raises(QueueFullError, match="being written"):
        world.publish(queue, b"early", dedup_id="a")
    world.store.close()
    world.store = stores.opened()
    world.crash()
    queue = world.queue()
    sweep(world, 119)
    assert world.publish(queue, b"again", dedup_id="a").points() == [(1, 2 | ALREADY)]
    assert world.consumer(world.channel(queue)).finish_all() == [b"taken"]
    sweep(world, 2)
    assert not [key for key in world.store.load() if key.startswith("once/")]
    assert world.publish(queue, b"new", dedup_id="a").points() == [(1, 3)]


@pytest.mark.parametrize("name", ["jobs", "jobs#ephemeral"])
def test_the_oldest_of_too_many_ids_are_forgotten_and_counted(name: str) -> None:
    world = World()
    queue = world.create(name, dedup_items_max=2)
    answers = [world.publish(queue, b"", dedup_id=each).points()[0][1] for each in "abcba"]
    assert answers == [1, 2, 3, 2 | ALREADY, 4]
    assert queue.counts["dedup_ids_forgotten_early"] == 1
    world.registry.delete(queue)
    world.settle()
    assert set(world.store.load()) <= {"ids"}
