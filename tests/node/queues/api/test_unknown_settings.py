"""A setting that a worker or a producer does not have is refused with the names of those that it has."""

import pytest

from tests.node.queues.api.prefetch_setup import remote_queue


@pytest.mark.parametrize("kind", ["node", "client"])
async def test_the_error_for_a_misspelt_setting_lists_the_right_ones(autojump_clock, kind):
    async def handle(message): ...

    async with remote_queue(kind) as jobs:
        with pytest.raises(TypeError, match="consumer does not accept concurency: its options are concurrency, "):
            jobs.consumer("workers", handle, concurency=2)
        with pytest.raises(TypeError, match="producer does not accept attempts: its options are max_attempts, "):
            jobs.producer(attempts=2)
