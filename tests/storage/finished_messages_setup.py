"""What `test_finished_messages.py` shares with other tests."""

import pytest

from tests.protocols.queues.world import World
from tests.storage.conftest import ALL

in_all = pytest.mark.parametrize("stores", ALL, indirect=True)


def sweep(world: World, after_s: float = 1.0) -> None:
    world.sleep(after_s)
    world.registry.sweep(world.wall_us)
    world.settle()
